//! Warns once if nsqds create topics, but never ask this member for their channels.
//!
//! They then probably cannot reach its `--broadcast-address`. The member cannot test that itself, because a container can always
//! resolve its own name. An nsqd asks only when it creates a topic after its *greeting*: IDENTIFY, directly followed by the
//! REGISTERs of all that it has. A slow greeting can look the same, so the warning names both causes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_raft::health::ReportedValue;

use crate::nsqd::handle::OwnerHandle;
use crate::nsqd::owner::{ListingState, SessionId};
use crate::nsqd::protocol::Action;

/// An nsqd that sends nothing for this long after a response has reported the topics of its start.
const GREETING_PAUSE: Duration = Duration::from_millis(500);

/// nsqd's timeout for its request for channels, which can arrive later than the REGISTER.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// nsqd sends Go's default. A request by `doctor` or curl proves nothing about nsqds.
const NSQD_USER_AGENT: &[u8] = b"Go-http-client/";

/// Members of other versions recognize this text.
const ASKED_KEY: &str = "the address at which nsqds have asked for channels";

/// The check of one member.
#[derive(Debug, Default)]
pub(crate) struct BroadcastCheck {
    /// The `host:port` at which nsqds are told to ask.
    address: String,
    was_asked: AtomicBool,
    has_warned: AtomicBool,
    peer_silent_at: Mutex<Option<Instant>>,
}

impl BroadcastCheck {
    pub(crate) fn new(address: String) -> Self {
        BroadcastCheck {
            address,
            ..BroadcastCheck::default()
        }
    }

    /// Must precede the command, after which its topic is no longer new. `creations` belongs to the command's session.
    pub(super) fn before_command(
        &self,
        action: &Action,
        session: SessionId,
        owner: &OwnerHandle,
        creations: &mut CreationDetector,
    ) {
        if !self.may_warn() {
            return;
        }
        match action {
            Action::Register(topic, None) => {
                let is_new = owner.read(|owner, db| {
                    !owner.is_withheld(session, topic)
                        && owner.listing_state(session, topic, db) != ListingState::Registered
                });
                creations.on_topic(Instant::now(), is_new);
            }
            Action::Ping if creations.on_ping(Instant::now(), *self.peer_silent_at.lock()) => {
                self.warn_once();
            }
            _ => {}
        }
    }

    fn may_warn(&self) -> bool {
        !self.was_asked.load(Ordering::Relaxed) && !self.has_warned.load(Ordering::Relaxed)
    }

    /// Handles a request for a topic's channels. nsqadmin has the same user agent as nsqd, so it can silence the warning.
    pub(crate) fn on_channels_request(&self, user_agent: &[u8]) {
        if user_agent.starts_with(NSQD_USER_AGENT) {
            self.was_asked.store(true, Ordering::Relaxed);
        }
    }

    /// What this member reports to the others.
    pub(crate) fn reported_value(&self) -> ReportedValue {
        let address = self
            .was_asked
            .load(Ordering::Relaxed)
            .then(|| self.address.clone());
        ReportedValue {
            key: ASKED_KEY.into(),
            value: address.unwrap_or_default(),
        }
    }

    /// Members that announce one address are behind a load balancer, so a request to any of them counts for all.
    pub(crate) fn on_reports(&self, members: &[(String, Vec<ReportedValue>)]) {
        let mut values = members.iter().flat_map(|(_, values)| values);
        if values.any(|reported| reported.key == ASKED_KEY && reported.value == self.address) {
            self.was_asked.store(true, Ordering::Relaxed);
        }
    }

    /// Records that another member does not respond.
    pub(crate) fn on_silent_peer(&self, now: Instant) {
        *self.peer_silent_at.lock() = Some(now);
    }

    fn warn_once(&self) {
        if !self.has_warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                address = self.address,
                "nsqds have registered new topics, but none has asked this member for their channels, which can therefore \
                 miss messages. Either the nsqds created the topics before they had connected to all their lookupds, or they \
                 cannot reach this address, in which case you must set --broadcast-address"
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
    fn on_topic(&mut self, now: Instant, is_new: bool) {
        if !is_new {
            // An nsqd that starts with topics registers them twice, and can be too busy to greet without a pause.
            self.created_at = None;
        } else if self.follows_pause(now) {
            self.created_at.get_or_insert(now);
        }
    }

    /// Returns whether a request for channels should have arrived by now.
    fn on_ping(&mut self, now: Instant, peer_silent_at: Option<Instant>) -> bool {
        // nsqd asks nobody until it has greeted all its lookupds, and one that hangs makes that look like a pause.
        let may_have_been_held_up = peer_silent_at >= self.created_at;
        // nsqd reconnects when it has a PING to send, so a PING without a pause ends a greeting too.
        let may_have_greeted = may_have_been_held_up || !self.follows_pause(now);
        if !std::mem::replace(&mut self.has_pinged, true) && may_have_greeted {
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
                detector.on_ping(start + Duration::from_secs(15), None),
                expected,
                "{topics:?}"
            );
        }
    }

    #[test]
    fn a_silent_member_excuses_only_the_topics_before_the_first_ping() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let created_at_two = || {
            let mut detector = CreationDetector::default();
            detector.on_response(start);
            detector.on_topic(at(2), true);
            detector
        };
        assert!(created_at_two().on_ping(at(15), Some(at(1))));
        let mut detector = created_at_two();
        assert!(!detector.on_ping(at(15), Some(at(5))));
        detector.on_topic(at(20), true);
        assert!(detector.on_ping(at(30), Some(at(29))));
    }

    #[test]
    fn only_a_request_of_an_nsqd_to_the_same_address_ends_the_check() {
        let checks = ["a:4161", "shared:4161", "shared:4161"]
            .map(|address| BroadcastCheck::new(address.into()));
        let may_warn = || {
            let members = checks
                .each_ref()
                .map(|check| (String::new(), vec![check.reported_value()]));
            checks.each_ref().map(|check| {
                check.on_reports(&members);
                check.may_warn()
            })
        };
        checks[2].on_channels_request(b"curl/8.0");
        assert_eq!(may_warn(), [true; 3]);
        checks[2].on_channels_request(b"Go-http-client/1.1");
        assert_eq!(may_warn(), [true, false, false]);
    }
}
