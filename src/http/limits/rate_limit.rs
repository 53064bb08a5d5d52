//! Rejects the requests of clients that exceed `--max-request-rate-per-client`.
//!
//! Each client has a token bucket that holds one second's requests. Only the time at which the bucket will be full
//! again is stored, so a client with a full bucket can be forgotten.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_raft::LogRateLimiter;

use crate::http::error::HttpError;
use crate::net::accept::client_key;

/// Applies the rate limit to the requests of all connections, and logs rejections.
#[derive(Debug)]
pub(crate) struct RequestLimiter {
    limiter: Mutex<RateLimiter>,
    log_limiter: LogRateLimiter,
}

impl RequestLimiter {
    /// Allows each client this many requests a second.
    pub(crate) fn new(per_second: u32) -> RequestLimiter {
        RequestLimiter {
            limiter: Mutex::new(RateLimiter::new(per_second, Instant::now())),
            log_limiter: LogRateLimiter::default(),
        }
    }

    /// Counts a request from this address.
    pub(in crate::http) fn check(&self, address: IpAddr) -> Result<(), HttpError> {
        let (client, now) = (client_key(address), Instant::now());
        if self.limiter.lock().allows(client, now) {
            return Ok(());
        }
        if self.log_limiter.allows(&client.to_string()) {
            tracing::warn!(%client, "HTTP: refusing requests beyond --max-request-rate-per-client");
        }
        Err(HttpError::TooManyRequests)
    }
}

/// The capacity of a client's bucket, as the time that it takes to refill.
const BURST_WINDOW: Duration = Duration::from_secs(1);

/// Further clients are not limited: a sender with this many addresses can send as much as it likes anyway, and must not
/// make the member reject other clients.
const MAX_TRACKED_CLIENTS: usize = 16_384;

/// The token buckets of all clients.
#[derive(Debug)]
struct RateLimiter {
    /// The time in which a bucket refills by one request.
    interval: Duration,
    /// When each client's bucket is full again.
    refilled_at: HashMap<IpAddr, Instant>,
    /// When to remove full buckets again, which is slow.
    sweep_at: Instant,
}

impl RateLimiter {
    /// Allows this many requests a second.
    fn new(per_second: u32, now: Instant) -> RateLimiter {
        RateLimiter {
            interval: BURST_WINDOW / per_second.max(1),
            refilled_at: HashMap::new(),
            sweep_at: now,
        }
    }

    /// Whether a client may send a request now.
    fn allows(&mut self, client: IpAddr, now: Instant) -> bool {
        if self.refilled_at.len() >= MAX_TRACKED_CLIENTS && now >= self.sweep_at {
            self.refilled_at.retain(|_, refilled_at| *refilled_at > now);
            self.sweep_at = now + BURST_WINDOW;
        }
        let refilled_at = self
            .refilled_at
            .get(&client)
            .copied()
            .unwrap_or(now)
            .max(now)
            + self.interval;
        if refilled_at > now + BURST_WINDOW {
            return false;
        }
        if self.refilled_at.len() < MAX_TRACKED_CLIENTS || self.refilled_at.contains_key(&client) {
            self.refilled_at.insert(client, refilled_at);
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
    fn allowed(limiter: &mut RateLimiter, client: u32, now: Instant) -> usize {
        (0..100).filter(|_| limiter.allows(ip(client), now)).count()
    }

    #[test]
    fn bucket_refills_at_the_configured_rate() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(10, start);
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
                allowed(&mut limiter, client, now),
                expected,
                "{client} at {at}"
            );
        }
    }

    #[test]
    fn clients_are_remembered_up_to_a_limit() {
        let start = Instant::now();
        let mut limiter = RateLimiter::new(1, start);
        let max_clients = u32::try_from(MAX_TRACKED_CLIENTS).unwrap();
        for client in 0..=max_clients {
            assert!(limiter.allows(ip(client), start));
        }
        assert_eq!(limiter.refilled_at.len(), MAX_TRACKED_CLIENTS);
        assert!(!limiter.allows(ip(0), start));
        assert!(
            limiter.allows(ip(max_clients), start),
            "it is not remembered"
        );
        let later = start + BURST_WINDOW;
        assert!(limiter.allows(ip(max_clients), later));
        assert_eq!(limiter.refilled_at.len(), 1);
        assert!(!limiter.allows(ip(max_clients), later));
    }

    #[test]
    fn the_addresses_of_an_ipv6_network_share_a_bucket() {
        let limiter = RequestLimiter::new(1);
        let allows = |network, host| {
            limiter
                .check([0x2001, 0xdb8, 0, network, 0, 0, 0, host].into())
                .is_ok()
        };
        assert!(!(0..100).all(|host| allows(0, host)));
        assert!((1..100).all(|network| allows(network, 0)));
    }
}
