//! Keeps connections to the members open, and dials new ones when they are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peer::connection::{Connection, Connector, DialError, Greeted, Segments, dial};
use crate::peer::identity::handshake::{Me, Recipient};
use crate::peer::message::{Class, Response};
use crate::peer::speakers::Speakers;
use crate::types::PeerNode;

/// A connection that was idle for longer may lead to a dead peer. It is replaced by a new connection, which also
/// resolves the host name again. The server's timeout is longer.
const IDLE: Duration = Duration::from_secs(5);

/// Limits the idle connections per peer and class.
const MOST_IDLE: usize = 4;

/// If all idle connections have outstanding responses and there are fewer than this, a new connection is dialled, so
/// that the next request need not wait behind those responses.
const ENOUGH: usize = 2;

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
pub(super) struct Pool {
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
    pub(super) fn new(me: Arc<Me>, connector: Arc<Connector>, speakers: Arc<Speakers>) -> Self {
        Pool {
            me,
            connector,
            speakers,
            connections: Arc::default(),
        }
    }

    /// A copy of the pool without its connections.
    pub(super) fn emptied(&self) -> Self {
        Pool {
            connections: Arc::default(),
            ..self.clone()
        }
    }

    pub(super) fn speakers(&self) -> &Speakers {
        &self.speakers
    }

    /// Sends a request to a member, and waits until the deadline, or a little longer if the member has to be dialled
    /// first. `min_version` is the first protocol version that has the request.
    ///
    /// All requests are safe to retry, so a connection that turns out to be broken is replaced once. After an error,
    /// the request may have had an effect, unless the peer refused the connection.
    pub(super) async fn ask(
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
