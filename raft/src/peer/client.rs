//! Calls peers over pooled connections, with a timeout, and records which peers respond.
//!
//! Each call has exclusive use of a connection, so that a response wakes only the task that waits for it. A call takes
//! an idle connection, or waits for a new one. Dialling continues after its caller has timed out. openraft gives a
//! follower only one heartbeat interval, and if connecting, the handshake and the entries all had to fit into that
//! interval, a distant peer could never be reached again.
//!
//! A peer that does not respond at its recorded address may have moved, so its address in `--initial-cluster` is tried
//! as well.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::peer::connection::{Connection, Connector, DialError, Greeted, Segments, dial};
use crate::peer::contacts::{Contact, Contacts};
use crate::peer::frames::to_frame;
use crate::peer::identity::handshake::{ConnectionRefusal, Me, Recipient};
use crate::peer::message::{Call, Class, Declined, Response};
use crate::peer::rate_limit::RateLimit;
use crate::peer::speakers::Speakers;
use crate::types::PeerNode;

/// Timeout for a [call](PeerClient::call) to which the peer responds immediately. The connection is usually open, so
/// the call takes one round trip. A cluster cannot work with round trips this long, because its members could not
/// connect in time.
pub(crate) const ANSWER: Duration = Duration::from_millis(500);

/// Timeout for a [call on a new connection](PeerClient::call_address). Connecting, the handshake and the request take
/// three round trips, which fit into this time in any supported network. A call to a machine that is down fails sooner.
pub(crate) const FIRST_ANSWER: Duration = Duration::from_secs(2);

/// A single failed call is normal; this many in a row are logged.
const LOST_AFTER: u64 = 3;

/// A connection that was idle for longer may lead to a dead peer. It is replaced by a new connection, which also
/// resolves the host name again. The server's timeout is longer.
const IDLE: Duration = Duration::from_secs(5);

/// Limits the idle connections per peer and class.
const MOST_IDLE: usize = 4;

/// If all idle connections have outstanding responses and there are fewer than this, a new connection is dialled, so
/// that the next request need not wait behind those responses.
const ENOUGH: usize = 2;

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
        let deadline = Instant::now() + deadline;
        let answer = async {
            let mut frame = to_frame(&request.into_request(), Q::CLASS.longest_frame())
                .map_err(|error| CallError::Lost(error.to_string()))?;
            let asked = self
                .pool
                .ask(to, node, Q::CLASS, Q::SINCE, &mut frame, deadline);
            answer::<Q>(asked.await?)
        };
        let answer = answer.await;
        self.note(to, node, answer.as_ref().err());
        answer
    }

    /// Calls the process at an address over a new connection. The process need not be a member of our cluster.
    pub(crate) async fn ask<Q: Call>(
        &self,
        address: &str,
        request: Q,
        deadline: Duration,
    ) -> Result<Q::Answer, CallError> {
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
    pub(crate) async fn ask_at<Q: Call + Clone>(
        &self,
        id: MemberId,
        node: &PeerNode,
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

fn answer<Q: Call>(response: Response) -> Result<Q::Answer, CallError> {
    if let Response::Declined(declined) = response {
        return Err(CallError::Declined(declined));
    }
    let other = || CallError::Lost("the response does not match the request".into());
    Q::answer(response).ok_or_else(other)
}

/// The outcome of dialling. After `Ok`, the new connection is in the pool.
type Dialled = Result<(), DialError>;

#[derive(Default)]
struct Connections {
    /// Idle connections, the longest idle first.
    idle: BTreeMap<(MemberId, Class), Vec<Connection>>,
    /// Dialling attempts, at most one for each peer and class.
    dialling: BTreeMap<(MemberId, Class), watch::Receiver<Option<Dialled>>>,
    /// The peers and classes whose last connection timed out. The network may be dropping large packets.
    late: BTreeSet<(MemberId, Class)>,
}

/// Connections to the members of a cluster. Clones share them.
#[derive(Clone)]
struct Pool {
    me: Arc<Me>,
    connector: Arc<Connector>,
    speakers: Arc<Speakers>,
    connections: Arc<Mutex<Connections>>,
}

/// A connection that is checked out of the pool. It returns to the pool when dropped, if it is still usable.
struct Loan<'a> {
    pool: &'a Pool,
    to: MemberId,
    connection: Option<Connection>,
}

impl Loan<'_> {
    /// Checks that the peer supports a request that was introduced in this protocol version.
    fn check(&self, since: u8) -> Result<(), DialError> {
        match &self.connection {
            Some(connection) if connection.format < since => Err(DialError::Older),
            _ => Ok(()),
        }
    }

    async fn ask(&mut self, frame: &mut [u8]) -> io::Result<Response> {
        let connection = self
            .connection
            .as_mut()
            .ok_or(io::ErrorKind::NotConnected)?;
        let response = connection.ask(frame).await?;
        // Another process may have been verified for the member meanwhile. The acknowledgements of this process are
        // then worthless.
        if self.pool.speakers.speaks(self.to, connection.start) {
            Ok(response)
        } else {
            Err(io::ErrorKind::ConnectionAborted.into())
        }
    }

    /// Returns the connection to the pool although its response is still outstanding.
    fn keep(&mut self) {
        if let Some(connection) = self.connection.take().filter(Connection::is_intact) {
            if connection.class != Class::Small {
                self.pool.note_late(self.to, connection.class);
            }
            self.pool.put(self.to, connection);
        }
    }

    /// Closes the connection of a peer that did not respond in time.
    fn discard(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.pool.note_late(self.to, connection.class);
        }
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        match self.connection.take() {
            Some(connection) if connection.is_reusable() => self.pool.put(self.to, connection),
            Some(connection) if connection.is_intact() => {
                self.pool.note_late(self.to, connection.class)
            }
            _ => {}
        }
    }
}

/// Marks a dial as in progress until dropped, so that the next caller can start a new dial even if the task panics.
struct Attempt {
    pool: Pool,
    key: (MemberId, Class),
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.pool.connections.lock().dialling.remove(&self.key);
    }
}

impl Pool {
    /// Creates an empty pool whose connections present this identity.
    fn new(me: Arc<Me>, connector: Arc<Connector>, speakers: Arc<Speakers>) -> Self {
        Pool {
            me,
            connector,
            speakers,
            connections: Arc::default(),
        }
    }

    /// A copy of the pool without its connections.
    fn emptied(&self) -> Self {
        Pool {
            connections: Arc::default(),
            ..self.clone()
        }
    }

    fn speakers(&self) -> &Speakers {
        &self.speakers
    }

    /// Sends a request to a member, and waits until the deadline, or a little longer if the member has to be dialled
    /// first. `min_version` is the first protocol version that has the request.
    ///
    /// All requests are safe to retry, so a connection that turns out to be broken is replaced once. After an error,
    /// the request may have had an effect, unless the peer refused the connection.
    async fn ask(
        &self,
        id: MemberId,
        node: &PeerNode,
        class: Class,
        since: u8,
        frame: &mut [u8],
        deadline: Instant,
    ) -> Result<Response, DialError> {
        if let Some(mut loan) = self.take(id, class, node) {
            loan.check(since)?;
            match tokio::time::timeout_at(deadline, loan.ask(frame)).await {
                Ok(Ok(response)) => return Ok(response),
                // The connection was closed or broke just now: retry on a new one.
                Ok(Err(_)) => {}
                Err(late) => {
                    loan.discard();
                    return Err(io::Error::from(late).into());
                }
            }
        }
        loop {
            let begun = Instant::now();
            let dialled = self.dialled(id, node, class);
            let dialled = tokio::time::timeout_at(deadline, dialled).await;
            dialled.unwrap_or_else(|late| Err(io::Error::from(late).into()))?;
            // A response takes less time than dialling, so allow as much time as dialling took.
            let deadline = deadline.max(Instant::now() + begun.elapsed());
            // Another caller may have taken the connection.
            if let Some(mut loan) = self.take(id, class, node) {
                loan.check(since)?;
                let response = tokio::time::timeout_at(deadline, loan.ask(frame)).await;
                if response.is_err() {
                    // Dialling took most of the time. Without this connection, the next call would have
                    // to dial as well, and a distant peer could not be reached again.
                    loan.keep();
                }
                return Ok(response.map_err(io::Error::from)??);
            }
        }
    }

    /// Dials a peer, or waits for the attempt in progress.
    async fn dialled(&self, id: MemberId, node: &PeerNode, class: Class) -> Dialled {
        let mut outcome = {
            let mut connections = self.connections.lock();
            connections
                .dialling
                .entry((id, class))
                .or_insert_with(|| self.dial(id, node.clone(), class))
                .clone()
        };
        let outcome = outcome.wait_for(Option::is_some).await;
        let outcome = outcome.ok().and_then(|outcome| outcome.clone());
        // The task was cancelled with its runtime.
        outcome.unwrap_or_else(|| Err(io::Error::from(io::ErrorKind::Interrupted).into()))
    }

    fn dial(&self, id: MemberId, node: PeerNode, class: Class) -> watch::Receiver<Option<Dialled>> {
        let (done, outcome) = watch::channel(None);
        let pool = self.clone();
        let key = (id, class);
        tokio::spawn(async move {
            let attempt = Attempt { pool, key };
            let dialled = attempt
                .pool
                .dial_member(id, &node, class)
                .await
                .map(|connection| attempt.pool.put(id, connection));
            drop(attempt);
            done.send_replace(Some(dialled));
        });
        outcome
    }

    /// Dials each address at which a member may be, and records the process that responds as verified. Any process
    /// other than the member rejects the handshake.
    async fn dial_member(
        &self,
        id: MemberId,
        node: &PeerNode,
        class: Class,
    ) -> Result<Connection, DialError> {
        let mut failed = None;
        for address in self
            .speakers
            .addresses_of(id, &node.name, Some(&node.address))
        {
            match self.dial_at(id, node, &address, class).await {
                Ok(connection) => return Ok(connection),
                // The error at the recorded address is the more helpful one.
                Err(error) if failed.is_none() || address == node.address => failed = Some(error),
                Err(_) => {}
            }
        }
        Err(failed.unwrap_or_else(|| io::Error::from(io::ErrorKind::NotFound).into()))
    }

    async fn dial_at(
        &self,
        id: MemberId,
        node: &PeerNode,
        address: &str,
        class: Class,
    ) -> Result<Connection, DialError> {
        let known = self.speakers.known(id);
        let to = Recipient {
            id,
            instance: node.instance,
        };
        let segments = if self.connections.lock().late.contains(&(id, class)) {
            Segments::Short
        } else {
            Segments::Long
        };
        let dialled = dial(
            &*self.connector,
            &self.me,
            known,
            Some(to),
            address,
            class,
            segments,
        )
        .await;
        let (connection, Greeted { party, refused, .. }) = dialled?;
        if let Some(refusal) = refused {
            let peer = party.name;
            return Err(DialError::Refused { peer, refusal });
        }
        self.speakers.met(id, &party, address).await?;
        self.connections.lock().late.remove(&(id, class));
        Ok(connection)
    }

    /// Makes the next connection to this peer use a reduced MSS.
    fn note_late(&self, to: MemberId, class: Class) {
        self.connections.lock().late.insert((to, class));
    }

    fn take(&self, to: MemberId, class: Class, node: &PeerNode) -> Option<Loan<'_>> {
        let mut connections = self.connections.lock();
        let idle = connections.idle.get_mut(&(to, class))?;
        idle.retain_mut(|connection| {
            self.speakers.may_be_at(to, node, &connection.address)
                && self.speakers.speaks(to, connection.start)
                && connection.idle_since.elapsed() < IDLE
                && connection.frames.is_open(&mut connection.unread)
        });
        let free = idle.iter().rposition(|connection| connection.unread == 0);
        let position = match free {
            None if idle.len() >= ENOUGH => idle.iter().position(Connection::is_prompt)?,
            free => free?,
        };
        let connection = Some(idle.remove(position));
        Some(Loan {
            pool: self,
            to,
            connection,
        })
    }

    fn put(&self, to: MemberId, mut connection: Connection) {
        connection.idle_since = Instant::now();
        let mut connections = self.connections.lock();
        connections.idle.retain(|_, idle| {
            idle.retain(|connection| connection.idle_since.elapsed() < IDLE);
            !idle.is_empty()
        });
        let idle = connections.idle.entry((to, connection.class)).or_default();
        if idle.len() == MOST_IDLE {
            idle.remove(0);
        }
        idle.push(connection);
    }
}
