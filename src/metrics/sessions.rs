//! Counts nsqds' sessions, and counts and times their commands by result.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftlookupd_raft::storage::histogram::{Histogram, LATENCY_BUCKETS_MICROS};

use crate::metrics::encode::Encoder;

/// An event of an nsqd session.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SessionEvent {
    /// The nsqd identified itself.
    Attached,
    /// Its connection ended.
    Detached,
    /// No PING within the timeout: the nsqd is hidden.
    Inactive,
    /// The nsqd sends PINGs again.
    ActiveAgain,
    /// An earlier incarnation of this member recorded the session, and the nsqd did not reconnect.
    Abandoned,
    /// The session was silent while another session of its nsqd was not, so this member closed it.
    PresumedDead,
    /// A command got `E_UNAVAILABLE`; its change is recorded later.
    Unavailable,
    /// The client violated the protocol.
    ProtocolError,
}

/// The labels of all events, in the order of declaration.
const EVENT_LABELS: [&str; 8] = [
    "attached",
    "detached",
    "inactive",
    "active_again",
    "abandoned",
    "presumed_dead",
    "unavailable",
    "protocol_error",
];

/// Totals over all sessions of this member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct SessionCounts {
    /// Open sessions.
    pub(crate) open: usize,
    /// Sessions beyond the first of their nsqd.
    pub(crate) surplus_sessions: usize,
    /// Bytes of registrations waiting to be committed.
    pub(crate) undecided_bytes: usize,
    /// Attachments of earlier incarnations.
    pub(crate) inherited: usize,
    /// Differences that periodic checks have found and corrected.
    pub(crate) corrections: u64,
    /// Attachments, topics and channels that could not be committed in time.
    pub(crate) pending: usize,
    /// Names that this member may be about to delete.
    pub(crate) member_deletions: usize,
    /// Kinds of responses whose pending registrations are cached.
    pub(crate) cached_scans: usize,
}

#[derive(Debug, Default)]
pub(super) struct SessionMetrics {
    events: [AtomicU64; EVENT_LABELS.len()],
}

impl SessionMetrics {
    pub(super) fn count(&self, event: SessionEvent) -> u64 {
        self.events
            .get(event as usize)
            .map_or(0, |count| count.load(Ordering::Relaxed))
    }

    pub(super) fn record(&self, event: SessionEvent) {
        if let Some(count) = self.events.get(event as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn encode(&self, encoder: &mut Encoder, counts: SessionCounts) {
        encoder.counter_by_label(
            "nsqlookup_nsqd_session_events_total",
            "Session events of nsqds at this member",
            "event",
            EVENT_LABELS.into_iter().zip(
                self.events
                    .iter()
                    .map(|count| count.load(Ordering::Relaxed)),
            ),
        );
        encoder.gauge(
            "nsqlookup_nsqd_sessions",
            "nsqd sessions open at this member",
            counts.open,
        );
        encoder.gauge(
            "nsqlookup_nsqd_sessions_surplus",
            "Sessions of nsqds that have another session at this member",
            counts.surplus_sessions,
        );
        encoder.gauge(
            "nsqlookup_nsqd_undecided_bytes",
            "Memory used by registrations waiting to be committed, in bytes",
            counts.undecided_bytes,
        );
        encoder.gauge(
            "nsqlookup_pending_registrations",
            "nsqds, topics and channels that this member serves although it could not commit them",
            counts.pending,
        );
        encoder.gauge(
            "nsqlookup_pending_deletions",
            "Topics and channels that this member is about to delete, because they were deleted on their last nsqd or revived",
            counts.member_deletions,
        );
        encoder.gauge(
            "nsqlookup_pending_cache_entries",
            "Kinds of responses for which the search for pending registrations is cached",
            counts.cached_scans,
        );
        encoder.gauge(
            "nsqlookup_inherited_attachments",
            "nsqds registered before this member's restart that have not reconnected",
            counts.inherited,
        );
        encoder.counter(
            "nsqlookup_reconciler_repairs_total",
            "Differences between sessions and registry that a periodic check repaired",
            counts.corrections,
        );
    }
}

/// A V1 command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandKind {
    Identify,
    Register,
    Unregister,
    Ping,
}

/// The labels of all commands, in the order of declaration.
const COMMAND_LABELS: [&str; 4] = ["identify", "register", "unregister", "ping"];

/// How a command was answered.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CommandResult {
    Ok,
    /// It could not be committed in time.
    Unavailable,
    /// It was answered before its commit, because its nsqd is starting or its topic waits for a repair.
    Deferred,
}

/// The labels of all results, in the order of declaration.
const RESULT_LABELS: [&str; 3] = ["ok", "unavailable", "deferred"];

#[derive(Debug, Default)]
pub(super) struct CommandMetrics([CommandStats; COMMAND_LABELS.len()]);

#[derive(Debug)]
struct CommandStats {
    results: [AtomicU64; RESULT_LABELS.len()],
    durations: Histogram,
}

impl Default for CommandStats {
    fn default() -> Self {
        CommandStats {
            results: Default::default(),
            durations: Histogram::new(LATENCY_BUCKETS_MICROS),
        }
    }
}

impl CommandMetrics {
    pub(super) fn record(&self, command: CommandKind, result: CommandResult, elapsed: Duration) {
        let Some(stats) = self.0.get(command as usize) else {
            return;
        };
        if let Some(count) = stats.results.get(result as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
        stats.durations.observe_micros(elapsed);
    }

    pub(super) fn encode(&self, encoder: &mut Encoder) {
        let commands = || COMMAND_LABELS.into_iter().zip(&self.0);
        let mut counts = encoder.counter_family(
            "nsqlookup_nsqd_commands_total",
            "nsqd commands by result: ok, unavailable (recorded later), deferred (by --fast-nsqd-start or --repair-channels)",
        );
        for (command, stats) in commands() {
            for (result, count) in RESULT_LABELS.into_iter().zip(&stats.results) {
                let labels = [("command", command), ("result", result)];
                counts.sample(&labels, count.load(Ordering::Relaxed));
            }
        }
        let mut durations = encoder.histogram_family(
            "nsqlookup_nsqd_command_duration_seconds",
            "Time from an nsqd command to its response; nsqd times out after one second",
        );
        for (command, stats) in commands() {
            durations.duration_histogram(&[("command", command)], &stats.durations.snapshot());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::encode::MetricsFormat;

    #[test]
    fn each_event_has_its_name() {
        let named = [
            (SessionEvent::Attached, "attached"),
            (SessionEvent::Detached, "detached"),
            (SessionEvent::Inactive, "inactive"),
            (SessionEvent::ActiveAgain, "active_again"),
            (SessionEvent::Abandoned, "abandoned"),
            (SessionEvent::PresumedDead, "presumed_dead"),
            (SessionEvent::Unavailable, "unavailable"),
            (SessionEvent::ProtocolError, "protocol_error"),
        ];
        assert_eq!(
            named.map(|(record, _)| EVENT_LABELS[record as usize]),
            named.map(|(_, name)| name)
        );
    }

    #[test]
    fn commands_are_counted_under_their_names() {
        let metrics = CommandMetrics::default();
        let elapsed = Duration::from_millis(1);
        metrics.record(CommandKind::Identify, CommandResult::Ok, elapsed);
        metrics.record(CommandKind::Register, CommandResult::Ok, elapsed);
        metrics.record(CommandKind::Register, CommandResult::Deferred, elapsed);
        metrics.record(CommandKind::Ping, CommandResult::Unavailable, elapsed);
        let mut encoder = Encoder::new(MetricsFormat::Text);
        metrics.encode(&mut encoder);
        let text = encoder.finish();
        let counted = text.lines().filter_map(|line| {
            let (labels, count) = line
                .strip_prefix("nsqlookup_nsqd_commands_total")?
                .split_once(' ')?;
            (count == "1").then_some(labels)
        });
        assert_eq!(
            counted.collect::<Vec<_>>(),
            [
                r#"{command="identify",result="ok"}"#,
                r#"{command="register",result="ok"}"#,
                r#"{command="register",result="deferred"}"#,
                r#"{command="ping",result="unavailable"}"#,
            ]
        );
        let timed = r#"nsqlookup_nsqd_command_duration_seconds_count{command="register"} 2"#;
        assert!(text.lines().any(|line| line == timed), "{text}");
    }
}
