//! Keeps connections to peers open, and dials them.
//!
//! A call has a connection to itself, so that only the task that waits for the answer is woken. It
//! takes an idle connection, or waits for a new one to be dialled. Dialling outlives its caller:
//! openraft gives a follower one heartbeat interval, and if connecting, the handshake and the
//! entries all had to fit into that, a distant peer could never be reached again.
//!
//! A peer that does not answer at its recorded address may have moved, so its listed address is
//! tried as well.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftlookupd_storage::registry::values::MemberId;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peer::connection::{Connection, Connector, DialError, Greeted, Segments, dial};
use crate::peer::identity::handshake::{Me, Recipient};
use crate::peer::message::{Class, Response};
use crate::peer::speakers::Speakers;
use crate::types::PeerNode;

/// A connection that was idle for longer may lead to a dead peer, so a new one is dialled, which
/// also resolves the name again. The server's timeout is longer.
const IDLE: Duration = Duration::from_secs(5);

/// The most idle connections to one peer, for each class.
const MOST_IDLE: usize = 4;

/// If all idle connections still owe answers and there are fewer than this, a new one is dialled:
/// another request would have to wait behind those answers.
const ENOUGH: usize = 2;

/// The outcome of dialling: a connection is idle now, or the reason why there is none.
type Dialled = Result<(), DialError>;

#[derive(Default)]
struct Connections {
    /// Idle connections, the longest idle first.
    idle: BTreeMap<(MemberId, Class), Vec<Connection>>,
    /// Dialling attempts, at most one for each peer and class.
    dialling: BTreeMap<(MemberId, Class), watch::Receiver<Option<Dialled>>>,
    /// Those whose last connection was given up because an answer was late: perhaps long packets are lost.
    late: BTreeSet<(MemberId, Class)>,
}

/// Connections to the members of a cluster. Clones share them.
#[derive(Clone)]
pub(crate) struct Pool {
    me: Arc<Me>,
    connector: Arc<Connector>,
    speakers: Arc<Speakers>,
    connections: Arc<Mutex<Connections>>,
}

/// A borrowed connection. Returned to the pool when this is dropped, if it is still usable.
struct Loan<'a> {
    pool: &'a Pool,
    to: MemberId,
    connection: Option<Connection>,
}

impl Loan<'_> {
    /// Checks that the peer knows a request that exists since this protocol version.
    fn check(&self, since: u8) -> Result<(), DialError> {
        match &self.connection {
            Some(connection) if connection.format < since => Err(DialError::Older),
            _ => Ok(()),
        }
    }

    async fn ask(&mut self, frame: &mut [u8]) -> io::Result<Response> {
        let connection = self.connection.as_mut();
        let connection = connection.ok_or(io::ErrorKind::NotConnected)?;
        let response = connection.ask(frame).await?;
        // Another process may speak for the member by now, which makes this one's promises
        // worthless.
        match self.pool.speakers.speaks(self.to, connection.start) {
            true => Ok(response),
            false => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Returns the connection to the pool although its answer is still due.
    fn keep(&mut self) {
        if let Some(connection) = self.connection.take().filter(Connection::is_intact) {
            if connection.class != Class::Small {
                self.pool.note_late(self.to, connection.class);
            }
            self.pool.put(self.to, connection);
        }
    }

    /// Closes the connection of a peer that did not answer in time.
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

/// An attempt to dial a peer. The next caller begins another one after this is dropped, even if the task
/// panics.
struct Attempt {
    pool: Pool,
    key: (MemberId, Class),
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.pool.connections().dialling.remove(&self.key);
    }
}

impl Pool {
    /// Creates an empty pool for a process that introduces itself like this.
    pub(crate) fn new(me: Arc<Me>, connector: Arc<Connector>, speakers: Arc<Speakers>) -> Self {
        Pool {
            me,
            connector,
            speakers,
            connections: Arc::default(),
        }
    }

    /// A copy of the pool without its connections.
    pub(crate) fn emptied(&self) -> Self {
        Pool {
            connections: Arc::default(),
            ..self.clone()
        }
    }

    pub(crate) fn speakers(&self) -> &Speakers {
        &self.speakers
    }

    /// Sends a request to a member, until this deadline, or a little longer if the member has to be dialled.
    /// `since` is the first protocol version that has the request. All requests may be repeated safely, so a
    /// connection that turns out to be broken is replaced once.
    /// After an error, the request may have had an effect, unless the peer refused the connection.
    pub(crate) async fn ask(
        &self,
        id: MemberId,
        node: &PeerNode,
        (class, since): (Class, u8),
        frame: &mut [u8],
        deadline: Instant,
    ) -> Result<Response, DialError> {
        if let Some(mut loan) = self.take(id, class, node) {
            loan.check(since)?;
            match tokio::time::timeout_at(deadline, loan.ask(frame)).await {
                Ok(Ok(response)) => return Ok(response),
                // The connection was just closed, or cut off.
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
            // An answer takes less than dialling, which shows how far away the peer is.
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
            let mut connections = self.connections();
            let dialling = connections.dialling.entry((id, class));
            let dialling = dialling.or_insert_with(|| self.dial(id, node.clone(), class));
            dialling.clone()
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
            let dialled = attempt.pool.dial_member(id, &node, class).await;
            let dialled = dialled.map(|connection| attempt.pool.put(id, connection));
            drop(attempt);
            done.send_replace(Some(dialled));
        });
        outcome
    }

    /// Dials a member at each address where it may be, and records the process that answers for it.
    /// Any other process refuses the connection.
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
        let segments = match self.connections().late.contains(&(id, class)) {
            true => Segments::Short,
            false => Segments::Long,
        };
        let how = (class, segments);
        let dialled = dial(&*self.connector, &self.me, known, Some(to), address, how).await;
        let (connection, Greeted { party, refused, .. }) = dialled?;
        if let Some(refusal) = refused {
            let peer = party.name;
            return Err(DialError::Refused { peer, refusal });
        }
        self.speakers.met(id, &party, address).await?;
        self.connections().late.remove(&(id, class));
        Ok(connection)
    }

    /// The next connection sends short packets.
    fn note_late(&self, to: MemberId, class: Class) {
        self.connections().late.insert((to, class));
    }

    fn take(&self, to: MemberId, class: Class, node: &PeerNode) -> Option<Loan<'_>> {
        let mut connections = self.connections();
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
        let mut connections = self.connections();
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

    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.connections
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
