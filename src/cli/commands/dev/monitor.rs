//! Polls the members for their view of the cluster, and turns changes into messages for the user.
//!
//! Polling also finds members that were started manually, whose output and pid are not available.

use std::time::Duration;

use hyper::Method;
use hyper::header::{CONNECTION, HeaderMap, HeaderValue};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::api::ClusterStatus;
use crate::cli::client::token::Token;
use crate::cli::client::transport::member_client;
use crate::cli::commands::dev::plan::ClusterPlan;
use crate::http_client::HttpClient;
use crate::security::tls;

/// Rounds without a leader before it is reported; an election takes fewer.
const MAX_LEADERLESS_ROUNDS: u32 = 8;

/// Rounds without a response after which a manually started member counts as down.
const MAX_MISSED_POLLS: u32 = 2;

/// The state of the cluster as last reported.
#[derive(Default)]
pub(super) struct Monitor {
    members: Vec<DevMember>,
    leader: Option<(usize, u64)>,
    leaderless_rounds: u32,
    has_had_leader: bool,
}

struct DevMember {
    name: String,
    start_command: String,
    state: ProcessState,
}

enum ProcessState {
    Child { pid: u32 },
    Down,
    StartedManually { missed_polls: u32 },
}

impl Monitor {
    pub(super) fn new(plan: &ClusterPlan, pids: &[u32]) -> Monitor {
        let members = plan.members.iter().zip(pids).map(|(spec, pid)| DevMember {
            name: spec.name.clone(),
            start_command: plan.start_command(spec),
            state: ProcessState::Child { pid: *pid },
        });
        Monitor {
            members: members.collect(),
            ..Monitor::default()
        }
    }

    /// Whether there was ever a leader.
    pub(super) fn has_had_leader(&self) -> bool {
        self.has_had_leader
    }

    /// Reports the exit of a child process.
    pub(super) fn on_exit(&mut self, index: usize, description: &str) -> Vec<String> {
        let was_leader = self.leader.is_some_and(|(leader, _)| leader == index);
        let Some(member) = self.members.get_mut(index) else {
            return Vec::new();
        };
        let ProcessState::Child { pid } = member.state else {
            return Vec::new();
        };
        member.state = ProcessState::Down;
        let role = if was_leader { ", the leader," } else { "" };
        vec![format!(
            "{} (pid {pid}){role} {description}; to start it again, in another terminal:\n\n    {}\n",
            member.name, member.start_command
        )]
    }

    /// Reports the changes seen in a round of requests.
    pub(super) fn observe(&mut self, observed: &[Observation]) -> Vec<String> {
        let mut lines = Vec::new();
        for (member, observation) in self.members.iter_mut().zip(observed) {
            lines.extend(member.observe(observation));
        }
        lines.extend(self.observe_leader(observed));
        lines
    }

    /// Lists the members that the user has to stop.
    pub(super) fn manual_stop_reminders(&self) -> Vec<String> {
        self.members
            .iter()
            .filter(|member| matches!(member.state, ProcessState::StartedManually { .. }))
            .map(|member| {
                format!(
                    "{} was started by hand and is still running; stop it in the terminal where it was started",
                    member.name
                )
            })
            .collect()
    }

    fn observe_leader(&mut self, observed: &[Observation]) -> Option<String> {
        let Some((index, term)) = find_leader(observed) else {
            self.leaderless_rounds += 1;
            // Reported once, and only if there was a leader before.
            if self.leaderless_rounds != MAX_LEADERLESS_ROUNDS || self.leader.is_none() {
                return None;
            }
            self.leader = None;
            let up = observed
                .iter()
                .filter(|observation| matches!(observation, Observation::Up(_)));
            let up = up.count();
            let all = self.members.len();
            return Some(format!(
                "no leader: {up} of {all} members respond; until a majority does, lookups are \
                 stale and registrations wait"
            ));
        };
        self.leaderless_rounds = 0;
        if self.leader == Some((index, term)) {
            return None;
        }
        self.leader = Some((index, term));
        let DevMember { name, state, .. } = self.members.get(index)?;
        Some(if self.has_had_leader {
            format!("{name} is the leader now (term {term})")
        } else {
            self.has_had_leader = true;
            let advice = match state {
                ProcessState::Child { pid } => format!("; to kill it: kill -9 {pid}"),
                ProcessState::Down | ProcessState::StartedManually { .. } => String::new(),
            };
            format!("ready: {name} is the leader (term {term}){advice}")
        })
    }
}

impl DevMember {
    fn observe(&mut self, observation: &Observation) -> Option<String> {
        let name = &self.name;
        match (&mut self.state, observation) {
            (ProcessState::Child { .. }, _) | (ProcessState::Down, Observation::Down) => None,
            (ProcessState::Down, _) => {
                self.state = ProcessState::StartedManually { missed_polls: 0 };
                Some(format!(
                    "{name} is back; stop it with Ctrl-C in the terminal where it was started"
                ))
            }
            (ProcessState::StartedManually { missed_polls }, Observation::Down) => {
                *missed_polls += 1;
                if *missed_polls < MAX_MISSED_POLLS {
                    return None;
                }
                self.state = ProcessState::Down;
                let command = &self.start_command;
                Some(format!(
                    "{name} has stopped again; to start it:\n\n    {command}\n"
                ))
            }
            (ProcessState::StartedManually { missed_polls }, _) => {
                *missed_polls = 0;
                None
            }
        }
    }
}

/// The member that a majority, itself included, reports as leader in the newest term. A dead leader
/// does not count, nor does what a member remembers from before a restart.
fn find_leader(observed: &[Observation]) -> Option<(usize, u64)> {
    let views: Vec<(usize, &RaftStatus)> = observed
        .iter()
        .enumerate()
        .filter_map(|(index, observation)| match observation {
            Observation::Up(view) => Some((index, view)),
            _ => None,
        })
        .collect();
    let with_leader = views.iter().filter(|(_, view)| view.leader.is_some());
    let newest = with_leader.map(|(_, view)| view.term).max()?;
    let follows = |view: &RaftStatus, id| view.term == newest && view.leader == Some(id);
    let (index, leader) = views.iter().find(|(_, view)| follows(view, view.id))?;
    let followers = views.iter().filter(|(_, view)| follows(view, leader.id));
    (followers.count() > observed.len() / 2).then_some((*index, newest))
}

/// The path and query of the polling requests. The query marks the lines that they cause in the members' logs.
pub(super) const STATUS_PATH: &str = "/cluster/status?for=dev";

/// The delay between two rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

/// The result of polling one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Observation {
    /// It does not respond.
    Down,
    /// It responds, but has no view yet.
    Loading,
    /// Its view of the cluster.
    Up(RaftStatus),
}

/// How one member sees the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RaftStatus {
    pub(super) id: u64,
    pub(super) leader: Option<u64>,
    pub(super) term: u64,
}

/// Sends observations, in the members' order, until the receiver is gone.
pub(super) async fn poll_members(
    http_ports: Vec<u16>,
    token: Option<Token>,
    sender: mpsc::Sender<Vec<Observation>>,
) {
    let Ok(tls) = tls::cli_client_config(None, None) else {
        return;
    };
    let mut headers = HeaderMap::new();
    // Use a new connection each time: a persistent one would not show that a member was restarted.
    headers.insert(CONNECTION, HeaderValue::from_static("close"));
    let client = member_client(tls, RESPONSE_TIMEOUT, headers, token);
    loop {
        let mut requests = JoinSet::new();
        for (index, port) in http_ports.iter().copied().enumerate() {
            let client = client.clone();
            requests.spawn(async move { (index, poll_member(&client, port).await) });
        }
        let mut results = requests.join_all().await;
        results.sort_by_key(|(index, _)| *index);
        let observed = results.into_iter().map(|(_, observation)| observation);
        if sender.send(observed.collect()).await.is_err() {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll_member(client: &HttpClient, port: u16) -> Observation {
    let url = format!("http://127.0.0.1:{port}{STATUS_PATH}");
    let response = client.request(&Method::GET, &url, MAX_RESPONSE_BYTES, RESPONSE_TIMEOUT);
    let Ok(response) = response.await else {
        return Observation::Down;
    };
    let Ok(status) = serde_json::from_slice::<ClusterStatus>(&response.body) else {
        return Observation::Loading;
    };
    let id = status.id;
    let leader = status.leader;
    let term = status.term;
    Observation::Up(RaftStatus { id, leader, term })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn monitor() -> Monitor {
        let members = (1..=3).map(|number| DevMember {
            name: format!("n{number}"),
            start_command: format!("start n{number}"),
            state: ProcessState::Child { pid: 100 + number },
        });
        Monitor {
            members: members.collect(),
            ..Monitor::default()
        }
    }

    /// One entry per member: `None` if it does not respond, else (leader or 0, term).
    fn observations(views: [Option<(u64, u64)>; 3]) -> Vec<Observation> {
        let observation = |(id, view)| match view {
            None => Observation::Down,
            Some((leader, term)) => Observation::Up(RaftStatus {
                id,
                leader: (leader > 0).then_some(leader),
                term,
            }),
        };
        (1..).zip(views).map(observation).collect()
    }

    #[test]
    fn leader_changes_are_reported() {
        for (views, leader) in [
            ([Some((1, 1)), Some((1, 1)), Some((1, 1))], Some((0, 1))),
            ([Some((1, 1)), Some((1, 1)), None], Some((0, 1))),
            // It reaches no other member, but still reports itself.
            ([Some((1, 1)), None, None], None),
            // All know a term, but none has heard from the leader yet.
            ([Some((0, 1)), Some((2, 1)), Some((0, 1))], None),
            // A deposed leader has not noticed yet.
            ([Some((1, 1)), Some((3, 2)), Some((3, 2))], Some((2, 2))),
            // The others have not noticed the death of their leader.
            ([None, Some((1, 1)), Some((1, 1))], None),
            // An election.
            ([None, Some((0, 2)), Some((1, 1))], None),
            ([None, None, None], None),
        ] {
            assert_eq!(find_leader(&observations(views)), leader, "{views:?}");
        }
    }

    #[test]
    fn the_death_and_return_of_a_leader_are_reported() {
        let mut monitor = monitor();
        let loading = [Observation::Down, Observation::Loading, Observation::Down];
        assert_eq!(monitor.observe(&loading), [""; 0]);
        assert!(!monitor.has_had_leader());
        let led_by_1 = observations([Some((1, 1)); 3]);
        let lines = monitor.observe(&led_by_1);
        assert_eq!(
            lines,
            ["ready: n1 is the leader (term 1); to kill it: kill -9 101"]
        );
        assert_eq!(monitor.observe(&led_by_1), [""; 0]);
        assert!(monitor.has_had_leader());

        let lines = monitor.on_exit(0, "was killed by signal 9");
        assert_eq!(
            lines,
            ["n1 (pid 101), the leader, was killed by signal 9; \
              to start it again, in another terminal:\n\n    start n1\n"]
        );
        let unnoticed = observations([None, Some((1, 1)), Some((1, 1))]);
        assert_eq!(monitor.observe(&unnoticed), [""; 0]);
        let led_by_3 = observations([None, Some((3, 2)), Some((3, 2))]);
        let lines = monitor.observe(&led_by_3);
        assert_eq!(lines, ["n3 is the leader now (term 2)"]);

        let back = observations([Some((3, 2)); 3]);
        assert_eq!(
            monitor.observe(&back),
            ["n1 is back; stop it with Ctrl-C in the terminal where it was started"]
        );
        assert_eq!(monitor.manual_stop_reminders().len(), 1);
        // A single missing response does not count.
        assert_eq!(monitor.observe(&led_by_3), [""; 0]);
        assert_eq!(monitor.observe(&back), [""; 0]);
        assert_eq!(monitor.observe(&led_by_3), [""; 0]);
        assert_eq!(
            monitor.observe(&led_by_3),
            ["n1 has stopped again; to start it:\n\n    start n1\n"]
        );
        assert_eq!(monitor.manual_stop_reminders(), [""; 0]);
    }

    #[test]
    fn the_loss_of_the_majority_is_reported_once() {
        let mut monitor = monitor();
        monitor.observe(&observations([Some((1, 1)); 3]));
        monitor.on_exit(1, "was killed by signal 9");
        monitor.on_exit(2, "was killed by signal 9");
        let alone = observations([Some((1, 1)), None, None]);
        let lines: Vec<String> = (0..30).flat_map(|_| monitor.observe(&alone)).collect();
        assert_eq!(lines.len(), 1, "{lines:?}");
        assert!(lines[0].starts_with("no leader: 1 of 3 members respond"));
        let again = observations([Some((1, 1)), Some((1, 1)), None]);
        let lines = monitor.observe(&again);
        assert_eq!(lines[1], "n1 is the leader now (term 1)");
    }
}
