//! Counts nsqds' sessions, and counts and times their commands by result.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftlookupd_raft::storage::histogram::{Histogram, LATENCY_MICROS};

use crate::metrics::page::Page;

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
const EVENTS: [&str; 8] = [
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
    pub(crate) surplus: usize,
    /// Bytes of registrations waiting to be committed.
    pub(crate) undecided_bytes: usize,
    /// Attachments of earlier incarnations.
    pub(crate) inherited: usize,
    /// Differences that periodic checks have found and repaired.
    pub(crate) repairs: u64,
    /// Attachments, topics and channels that could not be committed in time.
    pub(crate) pending: usize,
}

#[derive(Debug, Default)]
pub(super) struct SessionMetrics {
    events: [AtomicU64; EVENTS.len()],
}

impl SessionMetrics {
    pub(super) fn event(&self, event: SessionEvent) {
        if let Some(count) = self.events.get(event as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn show(&self, page: &mut Page, counts: SessionCounts) {
        page.counter(
            "nsqlookup_nsqd_session_events_total",
            "Session events of nsqds at this member",
        )
        .by(
            "event",
            EVENTS.into_iter().zip(
                self.events
                    .iter()
                    .map(|count| count.load(Ordering::Relaxed)),
            ),
        );
        page.gauge(
            "nsqlookup_nsqd_sessions",
            "nsqd sessions open at this member",
        )
        .value(counts.open);
        page.gauge(
            "nsqlookup_nsqd_sessions_surplus",
            "Sessions of nsqds that have another session at this member",
        )
        .value(counts.surplus);
        page.gauge(
            "nsqlookup_nsqd_undecided_bytes",
            "Memory used by registrations waiting to be committed, in bytes",
        )
        .value(counts.undecided_bytes);
        page.gauge(
            "nsqlookup_pending_registrations",
            "nsqds, topics and channels that this member serves although it could not commit them",
        )
        .value(counts.pending);
        page.gauge(
            "nsqlookup_inherited_attachments",
            "nsqds registered before this member's restart that have not reconnected",
        )
        .value(counts.inherited);
        page.counter(
            "nsqlookup_reconciler_repairs_total",
            "Differences between sessions and registry that a periodic check repaired",
        )
        .value(counts.repairs);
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
const COMMANDS: [&str; 4] = ["identify", "register", "unregister", "ping"];

#[derive(Debug, Default)]
pub(super) struct CommandMetrics([Answers; COMMANDS.len()]);

#[derive(Debug)]
struct Answers {
    done: AtomicU64,
    unavailable: AtomicU64,
    durations: Histogram,
}

impl Default for Answers {
    fn default() -> Self {
        Answers {
            done: AtomicU64::new(0),
            unavailable: AtomicU64::new(0),
            durations: Histogram::new(LATENCY_MICROS),
        }
    }
}

impl CommandMetrics {
    pub(super) fn answered(&self, command: CommandKind, done: bool, took: Duration) {
        let Some(answers) = self.0.get(command as usize) else {
            return;
        };
        let count = if done {
            &answers.done
        } else {
            &answers.unavailable
        };
        count.fetch_add(1, Ordering::Relaxed);
        answers.durations.observe_micros(took);
    }

    pub(super) fn show(&self, page: &mut Page) {
        let commands = || COMMANDS.into_iter().zip(&self.0);
        let mut counts = page.counter(
            "nsqlookup_nsqd_commands_total",
            "nsqd commands by result: ok, unavailable (recorded later)",
        );
        for (command, answers) in commands() {
            let results = [("ok", &answers.done), ("unavailable", &answers.unavailable)];
            for (result, count) in results {
                let labels = [("command", command), ("result", result)];
                counts.sample(&labels, count.load(Ordering::Relaxed));
            }
        }
        let mut durations = page.histogram(
            "nsqlookup_nsqd_command_duration_seconds",
            "Time from an nsqd command to its response; nsqd times out after one second",
        );
        for (command, answers) in commands() {
            durations.seconds(&[("command", command)], &answers.durations.counts());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::page::Format;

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
            named.map(|(event, _)| EVENTS[event as usize]),
            named.map(|(_, name)| name)
        );
    }

    #[test]
    fn commands_are_counted_under_their_names() {
        let metrics = CommandMetrics::default();
        let took = Duration::from_millis(1);
        metrics.answered(CommandKind::Identify, true, took);
        metrics.answered(CommandKind::Register, true, took);
        metrics.answered(CommandKind::Register, false, took);
        metrics.answered(CommandKind::Ping, false, took);
        let mut page = Page::new(Format::Text);
        metrics.show(&mut page);
        let text = page.finish();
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
                r#"{command="register",result="unavailable"}"#,
                r#"{command="ping",result="unavailable"}"#,
            ]
        );
        let timed = r#"nsqlookup_nsqd_command_duration_seconds_count{command="register"} 2"#;
        assert!(text.lines().any(|line| line == timed), "{text}");
    }
}
