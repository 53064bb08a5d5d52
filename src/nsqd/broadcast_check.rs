//! Warns once if nsqds create topics, but never ask this member for their channels.
//!
//! They then probably cannot reach its `--broadcast-address`. The member cannot test that itself, because a container can always
//! resolve its own name. An nsqd asks only when it creates a topic after its *greeting*: IDENTIFY, directly followed by the
//! REGISTERs of all that it has. A slow greeting can look the same, so the warning names both causes.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raftlookupd_raft::health::CommonSetting;

/// An nsqd that sends nothing for this long after a response has reported the topics of its start.
const GREETING_PAUSE: Duration = Duration::from_millis(500);

/// nsqd's timeout for its request for channels, which can arrive later than the REGISTER.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// nsqd sends Go's default. A request by `doctor` or curl proves nothing about nsqds.
const NSQD_USER_AGENT: &[u8] = b"Go-http-client/";

/// How many of the latest requests, and of the latest registrations, are remembered. One match is enough.
const MAX_RECENT_TOPICS: usize = 16;

/// An nsqd sends its request and its REGISTER at the same time. nsqadmin may ask about the same topic earlier or later.
const MAX_REQUEST_OFFSET: Duration = Duration::from_millis(500);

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
    /// Whether another member announces the same address.
    is_address_shared: AtomicBool,
    peer_silent_at: Mutex<Option<Instant>>,
    recent: Mutex<RecentTopics>,
}

/// The topics that were just asked for, and those that nsqds have just created.
#[derive(Debug, Default)]
struct RecentTopics {
    requested: VecDeque<(String, Instant)>,
    created: VecDeque<(String, Instant)>,
}

impl RecentTopics {
    fn push(list: &mut VecDeque<(String, Instant)>, topic: &str, now: Instant) {
        list.truncate(MAX_RECENT_TOPICS - 1);
        list.push_front((topic.into(), now));
    }

    fn contains(list: &VecDeque<(String, Instant)>, topic: &str, now: Instant) -> bool {
        list.iter()
            .any(|(name, at)| name == topic && now <= *at + MAX_REQUEST_OFFSET)
    }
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

    /// Handles a request for a topic's channels. nsqadmin has the same user agent as nsqd, and proves nothing.
    pub(crate) fn on_channels_request(
        &self,
        user_agent: &[u8],
        host: &[u8],
        topic: &str,
        now: Instant,
    ) {
        if !user_agent.starts_with(NSQD_USER_AGENT) || self.was_asked.load(Ordering::Relaxed) {
            return;
        }
        // nsqadmin uses the address that it was configured with. A proxy may leave out the port.
        let without_port = self.address.rsplit_once(':').map_or("", |(name, _)| name);
        let is_announced = [&*self.address, without_port]
            .iter()
            .any(|address| host.eq_ignore_ascii_case(address.as_bytes()));
        // A proxy may also replace the host. The request then shows its sender by its topic, unless a load balancer
        // has taken the nsqd's REGISTER to another member.
        let mut recent = self.recent.lock();
        RecentTopics::push(&mut recent.requested, topic, now);
        if is_announced
            || RecentTopics::contains(&recent.created, topic, now)
            || self.is_address_shared.load(Ordering::Relaxed)
        {
            self.was_asked.store(true, Ordering::Relaxed);
        }
    }

    /// Handles the REGISTER of a topic that is new for its nsqd. It can arrive before or after the request.
    pub(super) fn on_new_topic(&self, topic: &str, now: Instant) {
        let mut recent = self.recent.lock();
        RecentTopics::push(&mut recent.created, topic, now);
        if RecentTopics::contains(&recent.requested, topic, now) {
            self.was_asked.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn set_address_shared(&self, is_shared: bool) {
        self.is_address_shared.store(is_shared, Ordering::Relaxed);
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

    /// Records that another member does not respond.
    pub(crate) fn on_silent_peer(&self, now: Instant) {
        *self.peer_silent_at.lock() = Some(now);
    }

    pub(super) fn peer_silent_at(&self) -> Option<Instant> {
        *self.peer_silent_at.lock()
    }

    pub(super) fn warn_once(&self) {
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
    pub(super) fn on_topic(&mut self, now: Instant, is_new: bool) {
        if !is_new {
            // An nsqd that starts with topics registers them twice, and can be too busy to greet without a pause.
            self.created_at = None;
        } else if self.follows_pause(now) {
            self.created_at.get_or_insert(now);
        }
    }

    /// Returns whether a request for channels should have arrived by now.
    pub(super) fn on_ping(&mut self, now: Instant, peer_silent_at: Option<Instant>) -> bool {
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
        let now = Instant::now();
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
        checks[2].on_channels_request(b"curl/8.0", b"shared:4161", "orders", now);
        for host in ["127.0.0.1:4161", "shared:416", "shared:41611", ""] {
            checks[2].on_channels_request(b"Go-http-client/1.1", host.as_bytes(), "orders", now);
        }
        assert_eq!(may_warn(false), [true; 3]);
        checks[2].on_channels_request(b"Go-http-client/1.1", b"shared:4161", "orders", now);
        assert_eq!(may_warn(false), [true, false, false]);
    }

    #[test]
    fn behind_a_proxy_only_a_request_that_accompanies_a_new_topic_ends_the_check() {
        // The milliseconds at which `orders` is registered, and at which a topic is asked for.
        for (created, (topic, asked), is_shared, may_warn) in [
            (0, ("orders", 20), false, false),
            (20, ("orders", 0), false, false),
            (0, ("mails", 20), false, true),
            (0, ("orders", 2_000), false, true),
            (2_000, ("orders", 0), false, true),
            (0, ("mails", 2_000), true, false),
        ] {
            let (check, start) = (BroadcastCheck::new("a:4161".into()), Instant::now());
            let at = |millis| start + Duration::from_millis(millis);
            check.set_address_shared(is_shared);
            let create = || check.on_new_topic("orders", at(created));
            let ask =
                || check.on_channels_request(b"Go-http-client/1.1", b"upstream", topic, at(asked));
            if created < asked {
                create();
                ask();
            } else {
                ask();
                create();
            }
            assert_eq!(check.may_warn(), may_warn, "{created} {topic} {asked}");
        }
    }
}
