//! Warns once if nsqds create topics, but never ask this member for their channels.
//!
//! They then cannot reach its `--broadcast-address`. The member cannot test that itself, because a container can always
//! resolve its own name. An nsqd asks only when it creates a topic after its *greeting*: IDENTIFY, directly followed by the
//! REGISTERs of all that it has. Any doubt about that leads to no warning.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftlookupd_raft::health::CommonSetting;

/// An nsqd that sends nothing for this long after a response has finished its greeting.
const GREETING_PAUSE: Duration = Duration::from_millis(500);

/// nsqd's timeout for its request for channels, which can arrive later than the REGISTER.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// nsqd sends Go's default. A request by `doctor` or curl proves nothing about nsqds.
const NSQD_USER_AGENT: &[u8] = b"Go-http-client/";

/// The check of one member.
#[derive(Debug, Default)]
pub(crate) struct BroadcastCheck {
    /// The `host:port` at which nsqds are told to ask.
    address: String,
    is_finished: AtomicBool,
}

impl BroadcastCheck {
    pub(crate) fn new(address: String) -> Self {
        BroadcastCheck {
            address,
            is_finished: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.is_finished.load(Ordering::Relaxed)
    }

    pub(crate) fn on_channels_request(&self, user_agent: &[u8]) {
        if user_agent.starts_with(NSQD_USER_AGENT) {
            self.is_finished.store(true, Ordering::Relaxed);
        }
    }

    /// What this member reports to the others.
    pub(crate) fn setting(&self) -> CommonSetting {
        CommonSetting {
            flag: "the announced HTTP address".into(),
            value: self.address.clone(),
        }
    }

    /// Members that announce one address are behind a load balancer, which may send every request to another of them.
    pub(crate) fn finish_if_shared(&self, members: &[(String, Vec<CommonSetting>)]) {
        let own = self.setting();
        if members
            .iter()
            .filter(|(_, settings)| settings.contains(&own))
            .count()
            > 1
        {
            self.is_finished.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn warn_unless_finished(&self) {
        if !self.is_finished.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                address = self.address,
                "nsqds create topics, but none has asked this member for their channels, which can therefore miss messages; \
                 check that nsqds can reach this address, and set --broadcast-address if they cannot"
            );
        }
    }
}

/// Finds out from the commands of one session whether its nsqd should have asked for channels. PURE.
#[derive(Debug, Default)]
pub(super) struct CreationDetector {
    responded_at: Option<Instant>,
    has_greeted: bool,
    has_pinged: bool,
    created_at: Option<Instant>,
}

impl CreationDetector {
    pub(super) fn on_response(&mut self, now: Instant) {
        self.responded_at = Some(now);
    }

    /// Handles the REGISTER of a topic without a channel.
    pub(super) fn on_topic(&mut self, now: Instant, is_new: bool) {
        self.has_greeted |= self.has_pinged || self.follows_pause(now);
        if !is_new {
            // An nsqd that starts with topics registers them twice, and can be too busy to greet without a pause.
            self.created_at = None;
        } else if self.has_greeted {
            self.created_at.get_or_insert(now);
        }
    }

    /// Returns whether a request for channels should have arrived by now.
    pub(super) fn on_ping(&mut self, now: Instant) -> bool {
        if !std::mem::replace(&mut self.has_pinged, true) && !self.follows_pause(now) {
            // nsqd reconnects when it has a PING to send, so all commands until now were its greeting.
            self.created_at = None;
        }
        self.created_at
            .is_some_and(|at| now >= at + REQUEST_TIMEOUT)
    }

    fn follows_pause(&self, now: Instant) -> bool {
        self.responded_at
            .is_some_and(|at| now >= at + GREETING_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_topic_that_is_created_after_the_greeting_calls_for_a_request() {
        // The milliseconds after IDENTIFY at which topics are registered, and whether they are new.
        for (topics, expected) in [
            (&[(1_000, true)][..], true),
            (&[(1, true), (2, false), (3_000, true)], true),
            (&[], false),
            (&[(1_000, true), (14_999, true)], false),
            (&[(400, true), (800, true)], false),
            (&[(1_000, true), (1_001, false)], false),
            (&[(11_000, true)], false),
        ] {
            let start = Instant::now();
            let mut detector = CreationDetector::default();
            detector.on_response(start);
            for (millis, is_new) in topics {
                let now = start + Duration::from_millis(*millis);
                detector.on_topic(now, *is_new);
                detector.on_response(now);
            }
            assert_eq!(
                detector.on_ping(start + Duration::from_secs(15)),
                expected,
                "{topics:?}"
            );
        }
    }

    #[test]
    fn only_an_nsqd_or_a_shared_address_ends_the_check() {
        let [a, b] = ["a:4161", "b:4161"].map(|address| BroadcastCheck::new(address.into()));
        let members = [&a, &b, &b].map(|check| (String::new(), vec![check.setting()]));
        for check in [&a, &b] {
            check.on_channels_request(b"curl/8.0");
            check.finish_if_shared(&members);
        }
        assert!(!a.is_finished() && b.is_finished());
        a.on_channels_request(b"Go-http-client/1.1");
        assert!(a.is_finished());
    }
}
