//! Calls peers over pooled connections, with a timeout, and records which peers respond.
//!
//! Each call has exclusive use of a connection, so that a response wakes only the task that waits for it. A call takes
//! an idle connection, or waits for a new one. Dialling continues after its caller has timed out. openraft gives a
//! follower only one heartbeat interval, and if connecting, the handshake and the entries all had to fit into that
//! interval, a distant peer could never be reached again.
//!
//! A peer that does not respond at its recorded address may have moved, so its address in `--initial-cluster` is tried
//! as well.

mod pool;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::peer::connection::{Connector, DialError, Segments, dial};
use crate::peer::contacts::{Contact, Contacts};
use crate::peer::frames::to_frame;
use crate::peer::identity::handshake::{ConnectionRefusal, Me};
use crate::peer::message::{Class, RemoteError, Response, Rpc};
use crate::peer::rate_limit::RateLimit;
use crate::peer::speakers::Speakers;
use crate::types::PeerNode;
use pool::Pool;

/// Timeout for a [call](PeerClient::call) to which the peer responds immediately. The connection is usually open, so
/// the call takes one round trip. A cluster cannot work with round trips this long, because its members could not
/// connect in time.
pub(crate) const ANSWER: Duration = Duration::from_millis(500);

/// Timeout for a [call on a new connection](PeerClient::call_address). Connecting, the handshake and the request take
/// three round trips, which fit into this time in any supported network. A call to a machine that is down fails sooner.
pub(crate) const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// A single failed call is normal; this many in a row are logged.
const LOST_AFTER: u64 = 3;

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer's process is not running. The call had no effect, unless it had already been sent
    /// on a connection that broke.
    #[error("connection refused")]
    Refused,
    /// The call timed out, or the connection broke. The call may have had an effect.
    #[error("{0}")]
    Lost(String),
    /// The two ends are incompatible, for example because only one of them uses TLS or has the cluster secret. The call
    /// had no effect.
    #[error("{0}")]
    Mismatch(String),
    /// The peer rejected the handshake. The call had no effect.
    #[error("{peer} does not accept the connection: {refusal}")]
    Unwelcome {
        /// The name of the peer that responded.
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
    /// The peer responded with an error. The call had no effect.
    #[error("{0}")]
    Declined(RemoteError),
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
    contacts: Arc<Contacts>,
    refusals: Arc<RateLimit>,
    /// Cancelled when this member is about to stop. Failed calls are then no longer logged, because the other members
    /// often stop too.
    pub(crate) leaving: CancellationToken,
}

impl PeerClient {
    /// Creates a client that presents this identity in its handshakes.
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

    /// Returns a client with a separate pool. Its connections are driven by the runtime that dials them.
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

    /// The identity of this process.
    pub(crate) fn me(&self) -> &Me {
        &self.me
    }

    /// Calls a member of our cluster.
    pub(crate) async fn call<Q: Rpc>(
        &self,
        to: MemberId,
        node: &PeerNode,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Response, CallError> {
        if node.is_announced() {
            return Err(CallError::NotJoined);
        }
        let deadline = Instant::now() + deadline;
        let answer = async {
            let mut frame = to_frame(&request.into_request(), Q::CLASS.longest_frame())
                .map_err(|error| CallError::Lost(error.to_string()))?;
            let asked = self
                .pool
                .ask(to, node, Q::CLASS, Q::MIN_VERSION, &mut frame, deadline);
            answer::<Q>(asked.await?)
        };
        let answer = answer.await;
        self.note(to, node, answer.as_ref().err());
        answer
    }

    /// Calls the process at an address over a new connection. The process need not be a member of our cluster.
    pub(crate) async fn ask<Q: Rpc>(
        &self,
        address: &str,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Response, CallError> {
        let mut frame = to_frame(&request.into_request(), Class::Small.longest_frame())
            .map_err(|error| CallError::Lost(error.to_string()))?;
        let asked = async {
            let connector = &*self.connector;
            let dialled = dial(
                connector,
                &self.me,
                None,
                None,
                address,
                Class::Small,
                Segments::Long,
            )
            .await;
            let (mut connection, greeted) = dialled?;
            if let Some(refusal) = greeted.refused {
                let peer = greeted.party.name;
                return Err(DialError::Refused { peer, refusal });
            }
            Ok(connection.ask(&mut frame).await?)
        };
        let asked: Result<Response, DialError> = tokio::time::timeout(deadline, asked)
            .await
            .unwrap_or_else(|late| Err(io::Error::from(late).into()));
        answer::<Q>(asked?)
    }

    /// Calls a member over a new connection, trying each address at which it may be until one responds.
    pub(crate) async fn ask_at<Q: Rpc + Clone>(
        &self,
        id: MemberId,
        node: &PeerNode,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Response, CallError> {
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

    /// The last contact with each peer.
    pub(crate) fn contacts(&self) -> &Arc<Contacts> {
        &self.contacts
    }

    /// Records the outcome of a call. Logs one line when a peer stops responding, and one when it responds again. A
    /// rejected handshake is logged as an error, since the address may lead to another process.
    fn note(&self, peer: MemberId, node: &PeerNode, error: Option<&CallError>) {
        let name = node.name.as_str();
        let address = node.address.as_str();
        let failure =
            error.filter(|error| !matches!(error, CallError::Declined(_) | CallError::Older));
        let earlier_failures = self
            .contacts
            .update(peer, |contact| record_call(contact, failure));
        match failure {
            None if earlier_failures >= LOST_AFTER => {
                tracing::info!(peer = name, address, "peer responds again");
            }
            Some(error) if earlier_failures + 1 == LOST_AFTER && !self.leaving.is_cancelled() => {
                tracing::warn!(peer = name, address, %error, "peer does not respond");
            }
            _ => {}
        }
        if let Some(CallError::Unwelcome {
            peer: found,
            refusal,
        }) = error
            && !refusal.is_passing()
            // A member that lost its disk returns with a higher id, which is logged elsewhere.
            && !(found == name && matches!(refusal, ConnectionRefusal::OtherMember { id } if *id > peer))
            && self
                .refusals
                .allows(&format!("{name} {address} {refusal}"), std::time::Instant::now())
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

/// Records the outcome of a call. Returns how many calls in a row had failed before it.
fn record_call(contact: &mut Contact, failure: Option<&CallError>) -> u64 {
    contact.unknown_here = matches!(
        failure,
        Some(CallError::Unwelcome {
            refusal: ConnectionRefusal::NotAtItsAddress { .. },
            ..
        })
    );
    contact.refuses = match failure {
        Some(CallError::Unwelcome { refusal, .. }) => Some(refusal.to_string()),
        Some(CallError::Mismatch(reason)) => Some(reason.clone()),
        _ => None,
    };
    let earlier_failures = contact.failures;
    if failure.is_some() {
        contact.failures += 1;
        contact.lost += 1;
    } else {
        contact.failures = 0;
        contact.last.responded = Some(Instant::now().into_std());
    }
    earlier_failures
}

fn answer<Q: Rpc>(response: Response) -> Result<Q::Response, CallError> {
    if let Response::Error(declined) = response {
        return Err(CallError::Declined(declined));
    }
    let other = || CallError::Lost("the response does not match the request".into());
    Q::from_response(response).ok_or_else(other)
}
