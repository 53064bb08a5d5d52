//! Warns once if nsqds create topics, but never ask this member for their channels.
//!
//! They then cannot reach its `--broadcast-address`. The member cannot test that itself, because a container can always
//! resolve its own name. An nsqd asks only when it creates a topic after its *greeting*: IDENTIFY, directly followed by the
//! REGISTERs of all that it has.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raftlookupd_raft::health::CommonSetting;

/// An nsqd that sends nothing for this long after a response has reported the topics of its start.
const GREETING_PAUSE: Duration = Duration::from_millis(500);

/// nsqd's timeout for its request for channels, which can arrive later than the REGISTER.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// nsqd sends Go's default. A request by `doctor` or curl proves nothing about nsqds.
const NSQD_USER_AGENT: &[u8] = b"Go-http-client/";

const ASKED_SETTING: &str = "the address at which nsqds have asked for channels";

/// The check of one member.
#[derive(Debug, Default)]
pub(crate) struct BroadcastCheck {
    /// The `host:port` at which nsqds are told to ask.
    address: String,
    was_asked: AtomicBool,
    has_warned: AtomicBool,
    /// Members before 0.9.0 do not report whether they were asked.
    has_older_peer: AtomicBool,
}

impl BroadcastCheck {
    pub(crate) fn new(address: String) -> Self {
        BroadcastCheck {
            address,
            ..BroadcastCheck::default()
        }
    }

    pub(super) fn may_warn(&self) -> bool {
        ![&self.was_asked, &self.has_warned, &self.has_older_peer]
            .iter()
            .any(|flag| flag.load(Ordering::Relaxed))
    }

    pub(crate) fn on_channels_request(&self, user_agent: &[u8]) {
        if user_agent.starts_with(NSQD_USER_AGENT) {
            self.was_asked.store(true, Ordering::Relaxed);
        }
    }

    /// What this member reports to the others.
    pub(crate) fn setting(&self) -> CommonSetting {
        let address = self
            .was_asked
            .load(Ordering::Relaxed)
            .then(|| self.address.clone());
        CommonSetting {
            flag: ASKED_SETTING.into(),
            value: address.unwrap_or_default(),
        }
    }

    /// Members that announce one address are behind a load balancer, so a request to any of them counts for all.
    pub(crate) fn on_reports(&self, members: &[(String, Vec<CommonSetting>)]) {
        let reports = || {
            members.iter().map(|(_, settings)| {
                settings
                    .iter()
                    .find(|setting| setting.flag == ASKED_SETTING)
            })
        };
        self.was_asked.fetch_or(
            reports()
                .flatten()
                .any(|report| report.value == self.address),
            Ordering::Relaxed,
        );
        self.has_older_peer
            .store(reports().any(|report| report.is_none()), Ordering::Relaxed);
    }

    pub(super) fn warn_once(&self) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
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
    has_pinged: bool,
    created_at: Option<Instant>,
}

impl CreationDetector {
    pub(super) fn on_response(&mut self, now: Instant) {
        self.responded_at = Some(now);
    }

    /// Handles the REGISTER of a topic without a channel.
    pub(super) fn on_topic(&mut self, now: Instant, is_new: bool) {
        if !is_new {
            // An nsqd that starts with topics registers them twice, and can be too busy to greet without a pause.
            self.created_at = None;
        } else if self.follows_pause(now) {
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
            (&[(1_000, false), (1_001, true)], false),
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
    fn only_a_request_of_an_nsqd_to_the_same_address_ends_the_check() {
        let checks = ["a:4161", "shared:4161", "shared:4161"]
            .map(|address| BroadcastCheck::new(address.into()));
        let may_warn = |has_older_peer: bool| {
            let settings = checks
                .iter()
                .map(|check| vec![check.setting()])
                .chain(has_older_peer.then(Vec::new));
            let members = Vec::from_iter(settings.map(|settings| (String::new(), settings)));
            checks.each_ref().map(|check| {
                check.on_reports(&members);
                check.may_warn()
            })
        };
        assert_eq!(may_warn(true), [false; 3]);
        checks[2].on_channels_request(b"curl/8.0");
        assert_eq!(may_warn(false), [true; 3]);
        checks[2].on_channels_request(b"Go-http-client/1.1");
        assert_eq!(may_warn(false), [true, false, false]);
    }
}
