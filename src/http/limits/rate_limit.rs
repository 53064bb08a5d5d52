//! Rejects the requests of clients that exceed `--max-request-rate-per-client`.
//!
//! Each client has a token bucket that holds one second's requests. Only the time at which the bucket will be full
//! again is stored, so a client with a full bucket can be forgotten.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_raft::RateLimit;

use crate::accept::client_of;
use crate::http::error::HttpError;

/// Applies the rate limit to the requests of all connections, and logs rejections.
#[derive(Debug)]
pub(crate) struct RequestLimit {
    rate: Mutex<Rate>,
    lines: RateLimit,
}

impl RequestLimit {
    /// Allows each client this many requests a second.
    pub(crate) fn new(most: u32) -> RequestLimit {
        RequestLimit {
            rate: Mutex::new(Rate::new(most, Instant::now())),
            lines: RateLimit::default(),
        }
    }

    /// Counts a request from this address.
    pub(in crate::http) fn check(&self, address: IpAddr) -> Result<(), HttpError> {
        let (client, now) = (client_of(address), Instant::now());
        if self.rate.lock().allows(client, now) {
            return Ok(());
        }
        if self.lines.allows(&client.to_string(), now) {
            tracing::warn!(%client, "HTTP: refusing requests beyond --max-request-rate-per-client");
        }
        Err(HttpError::TooManyRequests)
    }
}

/// The capacity of a client's bucket, as the time that it takes to refill.
const ALLOWANCE: Duration = Duration::from_secs(1);

/// Further clients are not limited: a sender with this many addresses can send as much as it likes anyway, and must not
/// make the member reject other clients.
const MOST_CLIENTS: usize = 16_384;

/// The token buckets of all clients.
#[derive(Debug)]
struct Rate {
    /// The time in which a bucket refills by one request.
    interval: Duration,
    /// When each client's bucket is full again.
    complete: HashMap<IpAddr, Instant>,
    /// When to remove full buckets again, which is slow.
    sweep_at: Instant,
}

impl Rate {
    /// Allows this many requests a second.
    fn new(most: u32, now: Instant) -> Rate {
        Rate {
            interval: ALLOWANCE / most.max(1),
            complete: HashMap::new(),
            sweep_at: now,
        }
    }

    /// Whether a client may send a request now.
    fn allows(&mut self, client: IpAddr, now: Instant) -> bool {
        if self.complete.len() >= MOST_CLIENTS && now >= self.sweep_at {
            self.complete.retain(|_, complete| *complete > now);
            self.sweep_at = now + ALLOWANCE;
        }
        let complete = self.complete.get(&client).copied().unwrap_or(now).max(now) + self.interval;
        if complete > now + ALLOWANCE {
            return false;
        }
        if self.complete.len() < MOST_CLIENTS || self.complete.contains_key(&client) {
            self.complete.insert(client, complete);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(number: u32) -> IpAddr {
        IpAddr::from(number.to_be_bytes())
    }

    /// How many of a hundred requests at this time are allowed.
    fn allowed(rate: &mut Rate, client: u32, now: Instant) -> usize {
        (0..100).filter(|_| rate.allows(ip(client), now)).count()
    }

    #[test]
    fn the_allowance_refills() {
        let start = Instant::now();
        let mut rate = Rate::new(10, start);
        // (client, milliseconds, allowed requests)
        for (client, at, expected) in [
            (1, 0, 10),
            (1, 99, 0),
            (2, 99, 10),
            (1, 100, 1),
            (1, 550, 4),
            (1, 600, 1),
            (1, 9000, 10),
        ] {
            let now = start + Duration::from_millis(at);
            assert_eq!(
                allowed(&mut rate, client, now),
                expected,
                "{client} at {at}"
            );
        }
    }

    #[test]
    fn clients_are_remembered_up_to_a_limit() {
        let start = Instant::now();
        let mut rate = Rate::new(1, start);
        let most = u32::try_from(MOST_CLIENTS).unwrap();
        for client in 0..=most {
            assert!(rate.allows(ip(client), start));
        }
        assert_eq!(rate.complete.len(), MOST_CLIENTS);
        assert!(!rate.allows(ip(0), start));
        assert!(rate.allows(ip(most), start), "it is not remembered");
        let later = start + ALLOWANCE;
        assert!(rate.allows(ip(most), later));
        assert_eq!(rate.complete.len(), 1);
        assert!(!rate.allows(ip(most), later));
    }
}
