//! Calls peers over pooled connections, with a timeout, and records which peers respond.
//!
//! Each call has exclusive use of a connection, so that a response wakes only the task that waits for it. A call takes
//! an idle connection, or waits for the next one. Dialling continues after its caller has timed out. openraft gives a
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
use tracing::Level;

use crate::log_limiter::LogRateLimiter;
use crate::peer::connection::{Connector, DialError, dial_as_guest};
use crate::peer::contacts::{Contact, Contacts};
use crate::peer::frames::encode_frame;
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::identity::handshake::{ConnectionRefusal, LocalIdentity};
use crate::peer::message::{ConnectionClass, RemoteError, Response, Rpc};
use crate::peer::verifier::PeerVerifier;
use crate::types::PeerNode;
use pool::Pool;

pub(crate) use pool::MAX_IDLE_CONNECTIONS;

/// The slowest link that is supported, 256 kbit/s. A large request gets the time that such a link takes for it, in
/// addition to its timeout. Otherwise it would be sent and abandoned forever.
const MIN_BYTES_PER_SECOND: u64 = 32_000;

/// A single failed call is normal; this many in a row are logged.
const FAILURES_BEFORE_WARNING: u64 = 3;

/// The reason why a call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    /// The peer's process is not running. The call had no effect, unless it had already been sent
    /// on a connection that broke.
    #[error("connection refused")]
    ConnectionRefused,
    /// The call timed out, or the connection broke. The call may have had an effect.
    #[error("{0}")]
    NoResponse(String),
    /// The two ends are incompatible, for example because only one of them uses TLS or has the cluster secret. The call
    /// had no effect.
    #[error("{0}")]
    ProtocolMismatch(String),
    /// The peer rejected the handshake. The call had no effect.
    #[error("{peer} does not accept the connection: {refusal}")]
    Rejected {
        peer: String,
        refusal: ConnectionRefusal,
    },
    /// The peer was announced, but has not joined yet. Nothing was sent.
    #[error("it has not joined yet")]
    NotJoined,
    /// The peer responded with an error. The call may have had an effect: see [`RemoteError`].
    #[error("{0}")]
    Remote(RemoteError),
}

impl From<DialError> for CallError {
    fn from(error: DialError) -> Self {
        match error {
            DialError::Failed(io::ErrorKind::ConnectionRefused, _) => CallError::ConnectionRefused,
            DialError::Failed(
                io::ErrorKind::InvalidData | io::ErrorKind::PermissionDenied,
                text,
            ) => CallError::ProtocolMismatch(text),
            DialError::Failed(_, text) => CallError::NoResponse(text),
            DialError::Rejected { peer, refusal } => CallError::Rejected { peer, refusal },
        }
    }
}

/// Calls peers. Clones share the connections.
#[derive(Clone)]
pub(crate) struct PeerClient {
    pool: Pool,
    refusal_log_limiter: Arc<LogRateLimiter>,
    /// The record that [`call_address`](Self::call_address) presents in its handshake.
    presented_record: Option<PeerRecord>,
    /// Cancelled when this member is about to stop. Failed calls are then no longer logged, because the other members
    /// often stop too.
    pub(crate) shutting_down: CancellationToken,
}

impl PeerClient {
    /// Creates a client that presents this identity in its handshakes.
    pub(crate) fn new(
        local: Arc<LocalIdentity>,
        connector: Arc<Connector>,
        verifier: Arc<PeerVerifier>,
    ) -> Self {
        PeerClient {
            pool: Pool::new(local, connector, verifier),
            refusal_log_limiter: Arc::default(),
            presented_record: None,
            shutting_down: CancellationToken::new(),
        }
    }

    /// Returns a client with a separate pool. Its connections are driven by the runtime that dials them.
    pub(crate) fn with_own_connections(&self) -> Self {
        PeerClient {
            pool: self.pool.without_connections(),
            ..self.clone()
        }
    }

    /// Returns a client that reports a broken connection instead of sending the request again, for callers that must know
    /// whether a response belongs to the first attempt.
    pub(crate) fn without_resending(&self) -> Self {
        let mut client = self.clone();
        client.pool.resends = false;
        client
    }

    /// Returns a client whose calls to an address fail if they reach this member on an older copy of its data path.
    pub(crate) fn presenting_record_of(&self, id: MemberId) -> Self {
        PeerClient {
            presented_record: self.pool.verifier.peer_record(id),
            ..self.clone()
        }
    }

    /// A client that stores nothing about the peers it reaches.
    #[cfg(test)]
    pub(crate) fn without_storage(local: Arc<LocalIdentity>, connector: Arc<Connector>) -> Self {
        let verifier = PeerVerifier::without_storage(local.clone(), connector.clone());
        PeerClient::new(local, connector, Arc::new(verifier))
    }

    pub(crate) fn local_identity(&self) -> &LocalIdentity {
        &self.pool.local
    }

    /// Calls a member of our cluster. The deadline is extended for a large request.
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
        let response = match encode_request(request, Q::CLASS) {
            Ok(mut frame) => {
                let transfer_time = Duration::from_secs(frame.len() as u64 / MIN_BYTES_PER_SECOND);
                let deadline = deadline + transfer_time;
                let sent = self
                    .pool
                    .send(to, node, Q::CLASS, &mut frame, deadline)
                    .await;
                sent.map_err(CallError::from).and_then(unwrap_response::<Q>)
            }
            Err(error) => Err(error),
        };
        self.record_outcome(to, node, response.as_ref().err());
        response
    }

    /// Opens a new connection to a member, for later calls. Returns whether that has worked.
    pub(crate) async fn connect(&self, to: MemberId, node: &PeerNode) -> bool {
        let dialled = self.pool.wait_for_dial(to, node, ConnectionClass::Small);
        dialled.await.is_ok()
    }

    /// Calls the process at an address over a new connection. The process need not be a member of our cluster.
    pub(crate) async fn call_address<Q: Rpc>(
        &self,
        address: &str,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Response, CallError> {
        let mut frame = encode_request(request, ConnectionClass::Small)?;
        let exchange = async {
            let record = self.presented_record;
            let dialled = dial_as_guest(&*self.pool.connector, &self.pool.local, record, address);
            let (mut connection, outcome) = dialled.await?;
            outcome.check_accepted()?;
            Ok::<_, DialError>(connection.call(&mut frame).await?)
        };
        let response = tokio::time::timeout(deadline, exchange).await;
        unwrap_response::<Q>(response.map_err(DialError::from)??)
    }

    /// Calls a member over a new connection, trying each address at which it may be until one responds.
    pub(crate) async fn call_any_address<Q: Rpc + Clone>(
        &self,
        id: MemberId,
        node: &PeerNode,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Response, CallError> {
        let mut last_error = CallError::ConnectionRefused;
        let verifier = &self.pool.verifier;
        for address in verifier.candidate_addresses(id, &node.name, Some(&node.address)) {
            match self.call_address(&address, request.clone(), deadline).await {
                Err(
                    error @ (CallError::ConnectionRefused
                    | CallError::NoResponse(_)
                    | CallError::ProtocolMismatch(_)),
                ) => last_error = error,
                responded => return responded,
            }
        }
        Err(last_error)
    }

    /// The last contact with each peer.
    pub(crate) fn contacts(&self) -> &Arc<Contacts> {
        &self.pool.contacts
    }

    /// Records the outcome of a call. Logs one line when a peer stops responding, and one when it responds again. A
    /// rejected handshake gets a line of its own, since the address may lead to another process.
    fn record_outcome(&self, peer: MemberId, node: &PeerNode, error: Option<&CallError>) {
        let name = node.name.as_str();
        let address = node.address.as_str();
        let failure = error.filter(|error| !matches!(error, CallError::Remote(_)));
        let refusal = failure.and_then(|error| self.describe_refusal(error));
        let namesake = match failure {
            Some(CallError::Rejected {
                peer: found,
                refusal: ConnectionRefusal::WrongMember { id },
            }) if found == name => Some(*id),
            _ => None,
        };
        let (has_responded_before, earlier_failures, is_joining) =
            self.pool.contacts.update(peer, |contact| {
                let has_responded_before = contact.last.last_response.is_some();
                contact.refusal = refusal;
                contact.namesake = namesake;
                (
                    has_responded_before,
                    record_call(contact, failure),
                    is_joining(contact, failure),
                )
            });
        match failure {
            None if earlier_failures >= FAILURES_BEFORE_WARNING => {
                if has_responded_before {
                    tracing::info!(peer = name, address, "peer responds again");
                } else {
                    tracing::info!(peer = name, address, "peer responds for the first time");
                }
            }
            Some(error)
                if earlier_failures + 1 == FAILURES_BEFORE_WARNING
                    && !self.shutting_down.is_cancelled() =>
            {
                if is_joining {
                    tracing::info!(
                        peer = name,
                        address,
                        "waiting for a peer with an empty data path to join"
                    );
                } else {
                    tracing::warn!(peer = name, address, %error, "peer does not respond");
                }
            }
            _ => {}
        }
        if let Some(CallError::Rejected {
            peer: found,
            refusal,
        }) = error
            && !refusal.is_transient()
            // A member that lost its disk returns with a higher id, which is logged elsewhere.
            && namesake.is_none_or(|id| id < peer)
            && self
                .refusal_log_limiter
                .allows(&format!("{name} {address} {refusal}"))
        {
            const MESSAGE: &str = "a peer refuses connections from this member";
            let (member, wanted) = (self.pool.local.identity().name, name);
            let level = refusal.log_level();
            let refusal = refusal.describe(&member, found);
            if level == Level::WARN {
                tracing::warn!(member, wanted, address, found, refusal, "{MESSAGE}");
            } else {
                tracing::error!(member, wanted, address, found, refusal, "{MESSAGE}");
            }
        }
    }

    /// Why a running process has refused a connection; `None` after any other error.
    fn describe_refusal(&self, error: &CallError) -> Option<String> {
        match error {
            CallError::Rejected { peer, refusal } => {
                Some(refusal.describe(&self.pool.local.identity().name, peer))
            }
            CallError::ProtocolMismatch(reason) => Some(reason.clone()),
            _ => None,
        }
    }
}

/// Records the outcome of a call. Returns how many calls in a row had failed before it.
fn record_call(contact: &mut Contact, failure: Option<&CallError>) -> u64 {
    contact.rejects_our_address = matches!(
        failure,
        Some(CallError::Rejected {
            refusal: ConnectionRefusal::DialBackFailed { .. },
            ..
        })
    );
    let earlier_failures = contact.consecutive_failures;
    if failure.is_some() {
        contact.consecutive_failures += 1;
        contact.total_failures += 1;
    } else {
        contact.consecutive_failures = 0;
        contact.last.last_response = Some(Instant::now());
    }
    earlier_failures
}

/// Whether a call has failed only because the peer is new. A peer that has responded before has lost its data instead.
fn is_joining(contact: &Contact, failure: Option<&CallError>) -> bool {
    contact.last.last_response.is_none()
        && matches!(failure, Some(CallError::Rejected { refusal, .. }) if refusal.is_transient())
}

fn encode_request(request: impl Rpc, class: ConnectionClass) -> Result<Vec<u8>, CallError> {
    encode_frame(&request.into_request(), class.max_frame_bytes())
        .map_err(|error| CallError::NoResponse(error.to_string()))
}

fn unwrap_response<Q: Rpc>(response: Response) -> Result<Q::Response, CallError> {
    if let Response::Error(remote_error) = response {
        return Err(CallError::Remote(remote_error));
    }
    let other = || CallError::NoResponse("the response does not match the request".into());
    Q::from_response(response).ok_or_else(other)
}

#[cfg(test)]
mod tests {
    use openraft::raft::{InstallSnapshotRequest, InstallSnapshotResponse};

    use super::*;
    use crate::peer::message::Request;
    use crate::tests::fixtures::{fake_peers, node, run};
    use crate::timing::RPC_TIMEOUT;
    use crate::types::Vote;

    #[test]
    fn a_large_request_has_time_to_cross_a_narrow_link() {
        run(async {
            for (bytes, bits_per_second, expected) in [
                (2_000_000, 1_000_000, true),
                (100_000, 256_000, true),
                (100_000, 1_000, false),
                (1_000, 1_000, false),
            ] {
                let client = fake_peers(move |_, request| async move {
                    let Request::InstallSnapshot(chunk) = request else {
                        panic!("{request:?}");
                    };
                    let bits = 8 * chunk.data.len() as u32;
                    tokio::time::sleep(Duration::from_secs(1) * bits / bits_per_second).await;
                    Response::InstallSnapshot(Ok(InstallSnapshotResponse { vote: chunk.vote }))
                });
                let chunk = InstallSnapshotRequest {
                    vote: Vote::new_committed(1, 1),
                    meta: Default::default(),
                    offset: 0,
                    data: vec![0; bytes],
                    done: false,
                };
                let response = client.call(2, &node(2), chunk, RPC_TIMEOUT).await;
                assert_eq!(response.is_ok(), expected, "{bytes} at {bits_per_second}");
            }
        });
    }

    #[test]
    fn a_peer_without_data_is_joining_unless_it_has_responded_before() {
        let no_data = CallError::Rejected {
            peer: "b".into(),
            refusal: ConnectionRefusal::NoCluster,
        };
        let silence = CallError::NoResponse("timed out".into());
        Contacts::default().update(2, |contact| {
            assert!(is_joining(contact, Some(&no_data)));
            assert!(!is_joining(contact, Some(&silence)));
            record_call(contact, None);
            assert!(!is_joining(contact, Some(&no_data)));
        });
    }
}
