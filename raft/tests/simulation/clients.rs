//! Writes and reads like a client, and passes each outcome to the checks.
//!
//! | module | clients | property |
//! |---|---|---|
//! | [`creates`] | each creates a topic of its own, and some give up early | writes and reads are linearizable, a write that was given up is not proposed again, and no member deletes a declared topic |
//! | [`cycles`] | create, delete and create one topic, at different members | a write is applied once, however often its batch is sent |

mod creates;
mod cycles;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_raft::{Error, NodeHandle};
use raftlookupd_storage::event::Event;
use raftlookupd_storage::registry::values::Requester;

use super::context::{Time, now, one_in, running_host};
use super::observer;
use creates::Creates;
use cycles::Cycles;

/// The clients of cycles outwait most faults, so that their members keep sending the batch.
const CYCLE_TIMEOUT: Duration = Duration::from_secs(12);

/// One in this many writes creates its topic by declaring it.
const DECLARATION_INTERVAL: usize = 4;

/// A position in the order in which requests begin and end.
type Moment = u64;

/// What a client knows after a write.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Outcome {
    Acknowledged,
    Refused,
    Unknown,
}

/// All requests so far. Clones share them.
#[derive(Clone, Default)]
pub struct Clients(Arc<Mutex<History>>);

#[derive(Default)]
struct History {
    last_moment: Moment,
    creates: Creates,
    cycles: Cycles,
    /// The names of the members whose processes are running.
    running: BTreeSet<String>,
    /// The member that has acknowledged a write in this millisecond.
    new_ack: Option<String>,
}

impl History {
    fn next_moment(&mut self) -> Moment {
        self.last_moment += 1;
        self.last_moment
    }
}

impl Clients {
    /// Creates a new topic. Returns whether the write was acknowledged.
    pub async fn write(self, node: NodeHandle, timeout: Duration) -> bool {
        let index = self.record(|history, moment| history.creates.begin(moment, now()));
        let (topic, before) = (creates::topic(index), node.status());
        let event = if index.is_multiple_of(DECLARATION_INTERVAL) {
            Event::Declare {
                set: "clients".into(),
                topic,
                channel: None,
                declared: true,
            }
        } else {
            Event::CreateTopic { topic }
        };
        let outcome = write(&node, event, timeout).await;
        self.record(|history, moment| match outcome {
            Outcome::Acknowledged => {
                history.creates.acknowledge(index, moment);
                history.new_ack = Some(before.name);
            }
            Outcome::Refused => history.creates.refuse(index),
            Outcome::Unknown => {
                let after = node.status();
                let is_same_leader = (before.term, before.leader) == (after.term, after.leader);
                let mut members = before.members.into_iter();
                let leader =
                    members.find(|member| is_same_leader && Some(member.id) == after.leader);
                let leader = leader.map(|leader| leader.name);
                history.creates.give_up(index, leader.clone(), now());
                if let Some(leader) = leader.filter(|leader| !history.running.contains(leader)) {
                    history.creates.record_crash(&leader, now());
                }
            }
        });
        outcome == Outcome::Acknowledged
    }

    /// Deletes the last declared topic, as a member does whose registry lacks the declaration. That must have no effect,
    /// whether it precedes the declaration or follows it.
    pub async fn delete_as_member(self, node: NodeHandle, timeout: Duration) {
        let last = self.0.lock().creates.len().saturating_sub(1);
        let topic = creates::topic(last - last % DECLARATION_INTERVAL);
        let client = Some(Requester::member(None));
        let _ = node
            .write(Event::DeleteTopic { topic }, client, timeout)
            .await;
    }

    /// Deletes a channel that has never existed, which the registry refuses however often the batch is sent.
    pub async fn write_in_vain(self, node: NodeHandle) {
        let channel = format!("none{}", self.0.lock().next_moment());
        let topic = "none".into();
        let outcome = write(
            &node,
            Event::DeleteChannel { topic, channel },
            CYCLE_TIMEOUT,
        )
        .await;
        assert!(
            outcome != Outcome::Acknowledged,
            "a write that the registry refuses was acknowledged"
        );
    }

    /// Whether a cycle is ready for its next write.
    pub fn is_cycle_ready(&self) -> bool {
        self.0.lock().cycles.ready().is_some()
    }

    /// Makes the next write of a cycle that is ready, or else begins a cycle of this many writes.
    pub fn write_in_cycle(self, node: NodeHandle, length: usize) -> impl Future<Output = ()> {
        let (write_id, event) = self.0.lock().cycles.begin_write(length);
        async move {
            let outcome = write(&node, event, CYCLE_TIMEOUT).await;
            self.record(|history, moment| history.cycles.end_write(write_id, outcome, moment));
        }
    }

    /// Returns whether the read was confirmed.
    pub async fn read(self, node: NodeHandle, timeout: Duration) -> bool {
        let (began, began_at) = (self.0.lock().next_moment(), now());
        let required = observer::with(|observer| observer.invariants.reads.highest_applied());
        if node.barrier(timeout).await.is_err() {
            return false;
        }
        let host = running_host().unwrap();
        observer::check(|invariants| invariants.reads.check_read(host, required));
        let (mut created, mut cycled) = (Vec::new(), BTreeSet::new());
        node.read(|db| {
            for topic in db.topics() {
                match topic.strip_prefix(cycles::TOPIC_PREFIX) {
                    Some(index) => _ = cycled.insert(index.parse().unwrap()),
                    None => created.push(creates::index_of(topic)),
                }
            }
        });
        self.record(|history, ended| {
            history.creates.check_read(began..ended, began_at, &created);
            history.cycles.check_read(began..ended, &cycled);
        });
        true
    }

    pub fn record_start(&self, member: &str) {
        let history = &mut *self.0.lock();
        history.running.insert(member.into());
        history.creates.record_start(member, now());
    }

    pub fn new(lease_duration: Time) -> Clients {
        let clients = Clients::default();
        clients.0.lock().creates.lease_duration = lease_duration;
        clients
    }

    pub fn record_crash(&self, member: &str) {
        let history = &mut *self.0.lock();
        history.running.remove(member);
        history.creates.record_crash(member, now());
    }

    /// Whether this member has acknowledged a write in this millisecond.
    pub fn has_new_ack_from(&self, member: &str) -> bool {
        self.0.lock().new_ack.as_deref() == Some(member)
    }

    /// Whether a write has been acknowledged since the last call.
    pub fn take_new_ack(&self) -> bool {
        self.0.lock().new_ack.take().is_some()
    }

    fn record<T>(&self, change: impl FnOnce(&mut History, Moment) -> T) -> T {
        let history = &mut *self.0.lock();
        let moment = history.next_moment();
        change(history, moment)
    }
}

async fn write(node: &NodeHandle, event: Event, timeout: Duration) -> Outcome {
    // A client takes an event of its own in the batch, which shifts the positions of the results.
    let client = one_in(2).then(|| Requester {
        address: "192.0.2.1:1".into(),
        token: None,
    });
    let result = node.write(event.clone(), client, timeout).await;
    tracing::info!("{event:?}: {result:?}");
    match result {
        Ok(()) => Outcome::Acknowledged,
        Err(Error::OutcomeUnknown | Error::Stopping) => Outcome::Unknown,
        Err(_) => Outcome::Refused,
    }
}
