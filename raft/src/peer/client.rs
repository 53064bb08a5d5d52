//! Calls peers with a deadline, and tracks which of them answer.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use raftlookupd_storage::histogram::{Histogram, LATENCY_MICROS};
use raftlookupd_storage::registry::values::MemberId;
use tokio_util::sync::CancellationToken;

use crate::peer::connection::{Connector, DialError, Segments, dial};
use crate::peer::frames::to_frame;
use crate::peer::identity::handshake::{ConnectionRefusal, Me};
use crate::peer::message::{Call, Class, Declined, Response};
use crate::peer::pool::Pool;
use crate::peer::rate_limit::RateLimit;
use crate::peer::speakers::Speakers;
use crate::types::PeerNode;

/// Deadline for a [call](PeerClient::call) that the peer answers at once. The connection is usually open, so
/// it takes a round trip. Members do not work at round trips this long: they cannot connect in time.
pub(crate) const ANSWER: Duration = Duration::from_millis(500);

/// The same for a [question](PeerClient::ask) over a connection of its own. Connecting, the handshake and the
/// question take three round trips, in any network that members may work in. A machine that is down fails
/// sooner.
pub(crate) const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// A single lost call is normal; this many in a row are logged.
const LOST_AFTER: u64 = 3;

/// The reason why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer's process is not running. The call had no effect, unless it had already been sent
    /// on a connection that broke.
    #[error("connection refused")]
    Refused,
    /// No answer in time, or a broken connection. The call may have had an effect.
    #[error("{0}")]
    Lost(String),
    /// The two do not understand each other, as when only one of them uses TLS or has the cluster's secret. The
    /// call had no effect.
    #[error("{0}")]
    Mismatch(String),
    /// The peer did not accept the connection. The call had no effect.
    #[error("{peer} does not accept the connection: {refusal}")]
    Unwelcome {
        /// The name of the peer that answered.
        peer: String,
        /// The reason.
        refusal: ConnectionRefusal,
    },
    /// The peer was announced, but has not joined yet. Nothing was sent.
    #[error("it has not joined yet")]
    NotJoined,
    /// The peer's version does not know the request. Nothing was sent.
    #[error("it runs an older version, which does not know this request")]
    Older,
    /// The peer declined to answer, with a reason. The call had no effect.
    #[error("{0}")]
    Declined(Declined),
}

impl From<DialError> for CallError {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Failed(io::ErrorKind::ConnectionRefused, _) => CallError::Refused,
            DialError::Failed(
                io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied,
                text,
            ) => CallError::Mismatch(text),
            DialError::Failed(_, text) => CallError::Lost(text),
            DialError::Refused { peer, refusal } => CallError::Unwelcome { peer, refusal },
            DialError::Older => CallError::Older,
        }
    }
}

/// Calls peers. Clones share the connections.
#[derive(Clone)]
pub(crate) struct PeerClient {
    me: Arc<Me>,
    connector: Arc<Connector>,
    pool: Pool,
    contacts: Arc<Mutex<BTreeMap<MemberId, Contact>>>,
    refusals: Arc<RateLimit>,
    /// Cancelled when this member is about to stop. Often the others stop as well, which is no problem.
    pub(crate) leaving: CancellationToken,
}

/// The history of calls to one peer, for the log and for operators.
#[derive(Debug, Clone)]
pub(crate) struct Contact {
    /// The time of the last answer.
    pub(crate) answered: Option<Instant>,
    /// The number of failed calls since then.
    pub(crate) failures: u64,
    /// All calls without an answer since the start.
    pub(crate) lost: u64,
    /// The peer refuses this process because it does not know the member's address.
    pub(crate) unknown_here: bool,
    /// Why the process at the peer's address does not accept this one, and what to do; `None` if it does, or if
    /// there is none.
    pub(crate) refuses: Option<String>,
    /// Round trips of calls that do not wait for a disk, in microseconds.
    pub(crate) round_trips: Arc<Histogram>,
}

impl Default for Contact {
    fn default() -> Self {
        Contact {
            answered: None,
            failures: 0,
            lost: 0,
            unknown_here: false,
            refuses: None,
            round_trips: Arc::new(Histogram::new(LATENCY_MICROS)),
        }
    }
}

impl PeerClient {
    /// Creates a client that introduces itself as this process.
    pub(crate) fn new(me: Arc<Me>, connector: Arc<Connector>, speakers: Arc<Speakers>) -> Self {
        PeerClient {
            pool: Pool::new(me.clone(), connector.clone(), speakers),
            me,
            connector,
            contacts: Arc::default(),
            refusals: Arc::default(),
            leaving: CancellationToken::new(),
        }
    }

    /// The same client with its own connections, driven by the runtime that dials them.
    pub(crate) fn with_own_connections(&self) -> Self {
        PeerClient {
            pool: self.pool.emptied(),
            ..self.clone()
        }
    }

    /// A client that stores nothing about the peers it reaches.
    #[cfg(test)]
    pub(crate) fn over(me: Arc<Me>, connector: Arc<Connector>) -> Self {
        let speakers = Arc::new(Speakers::forgetful(me.clone(), connector.clone()));
        PeerClient::new(me, connector, speakers)
    }

    /// This process.
    pub(crate) fn me(&self) -> &Me {
        &self.me
    }

    /// Calls a member of our cluster.
    pub(crate) async fn call<Q: Call>(
        &self,
        to: MemberId,
        node: &PeerNode,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Answer, CallError> {
        if node.is_announced() {
            return Err(CallError::NotJoined);
        }
        let deadline = tokio::time::Instant::now() + deadline;
        let answer = async {
            let frame = to_frame(&request.into_request(), Q::CLASS.longest_frame());
            let mut frame = frame.map_err(|error| CallError::Lost(error.to_string()))?;
            let kind = (Q::CLASS, Q::SINCE);
            let asked = self.pool.ask(to, node, kind, &mut frame, deadline);
            answer::<Q>(asked.await?)
        };
        let answer = answer.await;
        self.note(to, node, answer.as_ref().err());
        answer
    }

    /// Calls the process at an address, which need not be a member of our cluster.
    pub(crate) async fn ask<Q: Call>(
        &self,
        address: &str,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Answer, CallError> {
        let frame = to_frame(&request.into_request(), Class::Small.longest_frame());
        let mut frame = frame.map_err(|error| CallError::Lost(error.to_string()))?;
        let asked = async {
            let connector = &*self.connector;
            let how = (Class::Small, Segments::Long);
            let dialled = dial(connector, &self.me, None, None, address, how).await;
            let (mut connection, greeted) = dialled?;
            if let Some(refusal) = greeted.refused {
                let peer = greeted.party.name;
                return Err(DialError::Refused { peer, refusal });
            }
            Ok(connection.ask(&mut frame).await?)
        };
        let asked = tokio::time::timeout(deadline, asked).await;
        let asked: Result<Response, DialError> =
            asked.unwrap_or_else(|late| Err(io::Error::from(late).into()));
        answer::<Q>(asked?)
    }

    /// Calls the process at a member's recorded address, or at the listed one if that does not
    /// answer.
    pub(crate) async fn ask_at<Q: Call + Clone>(
        &self,
        (id, node): (MemberId, &PeerNode),
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Answer, CallError> {
        let mut failed = CallError::Refused;
        for address in self
            .pool
            .speakers()
            .addresses_of(id, &node.name, Some(&node.address))
        {
            match self.ask(&address, request.clone(), deadline).await {
                Err(error @ (CallError::Refused | CallError::Lost(_) | CallError::Mismatch(_))) => {
                    failed = error;
                }
                answered => return answered,
            }
        }
        Err(failed)
    }

    /// Records the round trip of a call that does not wait for a disk.
    pub(crate) fn note_round_trip(&self, peer: MemberId, took: Duration) {
        let mut contacts = self.contacts.lock().unwrap_or_else(PoisonError::into_inner);
        let contact = contacts.entry(peer).or_default();
        contact.round_trips.observe_micros(took);
    }

    /// The history of calls to each peer.
    pub(crate) fn contacts(&self) -> BTreeMap<MemberId, Contact> {
        self.contacts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Logs one line when a peer is lost, and one when it is back. A refusal is an error, since the
    /// address may lead to another process.
    fn note(&self, peer: MemberId, node: &PeerNode, error: Option<&CallError>) {
        let mut contacts = self.contacts.lock().unwrap_or_else(PoisonError::into_inner);
        let contact = contacts.entry(peer).or_default();
        let name = node.name.as_str();
        let address = node.address.as_str();
        contact.unknown_here = matches!(
            error,
            Some(CallError::Unwelcome {
                refusal: ConnectionRefusal::NotAtItsAddress { .. },
                ..
            })
        );
        contact.refuses = match error {
            Some(CallError::Unwelcome { refusal, .. }) => Some(refusal.to_string()),
            Some(CallError::Mismatch(reason)) => Some(reason.clone()),
            _ => None,
        };
        match error {
            None | Some(CallError::Declined(_) | CallError::Older) => {
                if contact.failures >= LOST_AFTER {
                    tracing::info!(peer = name, address, "peer answers again");
                }
                contact.failures = 0;
                contact.answered = Some(Instant::now());
            }
            Some(error) => {
                contact.failures += 1;
                contact.lost += 1;
                if contact.failures == LOST_AFTER && !self.leaving.is_cancelled() {
                    tracing::warn!(peer = name, address, %error, "peer does not answer");
                }
            }
        }
        drop(contacts);
        if let Some(CallError::Unwelcome {
            peer: found,
            refusal,
        }) = error
            && !refusal.is_passing()
            // A member that lost its disk returns with a higher id, which is logged elsewhere.
            && !(found == name && matches!(refusal, ConnectionRefusal::OtherMember { id } if *id > peer))
            && self
                .refusals
                .allows(&format!("{name} {address} {refusal}"), Instant::now())
        {
            let me = self.me.party().name;
            tracing::error!(
                member = me,
                wanted = name,
                address,
                found,
                %refusal,
                "a peer refuses connections from this member"
            );
        }
    }
}

fn answer<Q: Call>(response: Response) -> Result<Q::Answer, CallError> {
    if let Response::Declined(declined) = response {
        return Err(CallError::Declined(declined));
    }
    let other = || CallError::Lost("the response does not match the request".into());
    Q::answer(response).ok_or_else(other)
}
