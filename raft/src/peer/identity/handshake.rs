//! Identifies the two ends of a connection to each other, before anything else is exchanged.
//!
//! The client sends a [`HandshakeRequest`], and the server replies with a [`HandshakeResponse`]. Each consists of a
//! magic number, the protocol version, a length and an encoded value, together at most [`MAX_HANDSHAKE_BYTES`]. So an
//! unknown client can make this member buffer only that much. After the handshake, messages need no addresses, because
//! sender and recipient are known.
//!
//! Members of adjacent releases can communicate during a rolling upgrade. The client first tries its newest protocol
//! version, and retries with the server's version if that is an older one that it supports.

use std::collections::BTreeMap;
use std::io;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::feature_level::{LEVEL, Level};
use raftlookupd_storage::registry::values::MemberId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;

use crate::error::{Error, Result};
use crate::peer::identity::lineage::{Known, Lineage};
use crate::peer::message::Class;
use crate::types::{LeaderId, LogId};

/// The first bytes in both directions.
const MAGIC: [u8; 4] = *b"RLKP";

/// Version of the handshake, the frames and the messages.
pub(crate) const FORMAT: u8 = 10;

/// The oldest version that is still supported: that of the previous release, 0.2.0. Members that support no common
/// version are refused.
pub(crate) const OLDEST_FORMAT: u8 = 9;

/// The first version that has [`ConnectionRefusal::Forked`].
const FORKED_SINCE: u8 = 10;

/// The version in which release 0.2.0 refuses a member that has no cluster secret. The refusal has no feature level.
const SECRET_REFUSAL_FORMAT: u8 = 5;

/// What to do about members that support no common version.
const UPGRADE_ADVICE: &str = "Upgrade a cluster one release at a time: all members must run 0.2.0 before one of them \
    runs a later release";

/// Limits the size of a handshake request or response.
pub(crate) const LONGEST: usize = 1024;

/// Takes the place of the protocol version in the messages that authenticate with the cluster secret, which precede the
/// handshake. Members without a secret reject it with [`ConnectionRefusal::SecretOnOneSide`], and earlier releases as
/// an unsupported version.
pub(crate) const PROOF: u8 = 129;

/// Size of the magic number, the protocol version and the length.
const PRELUDE: usize = MAGIC.len() + 1 + 2;

/// Limits the name of a member, so that it fits into a handshake request.
const LONGEST_NAME: usize = 255;

/// Limit the address and the reason in a refusal, so that they fit into a handshake response.
const LONGEST_ADDRESS: usize = 300;
const LONGEST_REASON: usize = 200;

/// Timeout for the handshake, after which the connection is closed.
pub(crate) const DEADLINE: Duration = Duration::from_secs(5);

/// Identifies a member by its cluster and its node id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Place {
    /// The cluster's id.
    pub(crate) cluster: u128,
    /// The member's Raft node id in it.
    pub(crate) id: MemberId,
}

/// The identity of one end of a connection. The name comes early, so that a packet capture shows the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Party {
    /// Its feature level.
    pub(crate) level: Level,
    /// The member's name.
    pub(crate) name: String,
    /// Random; chosen once for each data path.
    pub(crate) instance: u128,
    /// Chosen at each start of the process: see [`new_boot_id`](super::lineage::new_boot_id).
    pub(crate) start: u64,
    /// The member's cluster and node id, if it has joined one. Sent as soon as the identity file is read, before the
    /// member has loaded.
    pub(crate) place: Option<Place>,
    /// The version of its software.
    pub(crate) software: String,
}

/// The member that the client intends to reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Recipient {
    /// Its Raft node id, in the client's cluster.
    pub(crate) id: MemberId,
    /// The instance recorded for it.
    pub(crate) instance: u128,
}

/// The first message of the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Introduction {
    /// The client.
    pub(crate) from: Party,
    /// The intended recipient; `None` to ask for the identity of any process.
    pub(crate) to: Option<Recipient>,
    /// The kind of messages that the connection is for.
    pub(crate) class: Class,
    /// The client's record of the intended recipient.
    pub(crate) known: Option<Known>,
}

/// The server's response to a [`HandshakeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    /// The server.
    pub(crate) from: Party,
    /// The reason why the connection is refused; `None` if it is accepted.
    pub(crate) refused: Option<ConnectionRefusal>,
    /// The server's record of the client.
    pub(crate) known: Option<Known>,
}

/// The reason why a connection was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum ConnectionRefusal {
    /// The other side speaks another version of the protocol.
    #[error("it does not speak version {found} of the peer protocol. {UPGRADE_ADVICE}")]
    OtherFormat {
        /// The version that was refused.
        found: u8,
    },
    /// The server belongs to no cluster yet.
    #[error(
        "it has an empty data path, and belongs to no cluster yet. If it had data, check that its disk is mounted"
    )]
    NoCluster,
    /// The two belong to different clusters.
    #[error(
        "the two members belong to different clusters. If one of them has the wrong data, stop it, set its data \
         aside with `raftlookupd recover --set-aside`, and start it again"
    )]
    ForeignCluster,
    /// The address leads to a different member than the intended one.
    #[error("the address leads to member {id}")]
    OtherMember {
        /// The member at that address.
        id: MemberId,
    },
    /// The server has the right node id, but another data path.
    #[error("the address leads to another data path of that member")]
    OtherInstance,
    /// The client has the node id of a member, but another data path.
    #[error("the cluster knows member {id} by another data path")]
    UnknownInstance {
        /// The client's node id.
        id: MemberId,
    },
    /// The client's data path was rolled back: it does not cover the server's record of it.
    #[error(
        "its data path is an older copy: it lacks votes or log entries that this member remembers"
    )]
    SenderForgot,
    /// The server's data path was rolled back: it does not cover the client's record of it.
    #[error(
        "the data path there is an older copy: it lacks votes or log entries that its peers remember"
    )]
    ReceiverForgot,
    /// Another process with the client's node id and instance responds at the member's address.
    #[error(
        "another process of member {id} responds at {address}: one of the two runs on a copy of the other's \
         data path, and must be stopped"
    )]
    Copy {
        /// The node id of both processes.
        id: MemberId,
        /// The address at which the other process responds.
        address: String,
    },
    /// The server could not reach the member at its address, so it cannot verify that the client is that member.
    #[error(
        "member {id} is recorded at {address}, but cannot be reached there: {reason}. If the member has moved, \
         its new address is recorded once the leader has reached it"
    )]
    NotAtItsAddress {
        /// The client's node id.
        id: MemberId,
        /// The address that the server tried.
        address: String,
        /// The reason why it was not reached.
        reason: String,
    },
    /// One of the two members has a cluster secret, the other has none.
    #[error(
        "only one of the two members has a cluster secret: start all members with the same --cluster-secret-file"
    )]
    OneSecret,
    /// The server does not cover the client's record of it, but continues with a majority that has no such record.
    #[error(
        "the histories of the two members have forked: a majority was restored from older copies and has \
         continued from there. The member that was not restored rejoins as a new one"
    )]
    Forked,
}

/// The reason why this process is fenced, and must not act for its member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SpeakerBan {
    /// Its data path was rolled back: it does not cover a peer's record of it.
    Forgotten {
        /// The name of that peer.
        by: String,
    },
    /// Its history has forked from a peer's, and the cluster continues with the peer's.
    Forked {
        /// The name of that peer.
        from: String,
    },
    /// Another process responds at the member's address.
    Copy {
        /// The name of the peer that reports it.
        by: String,
        /// The address.
        address: String,
    },
}

impl ConnectionRefusal {
    /// Whether the refusal is normal while a cluster bootstraps, and not worth a log line.
    pub(crate) fn is_passing(&self) -> bool {
        matches!(self, ConnectionRefusal::NoCluster)
    }

    /// The closest refusal that a peer of this protocol version knows.
    pub(crate) fn in_format(self, format: u8) -> Self {
        match self {
            ConnectionRefusal::Forked if format < FORKED_SINCE => ConnectionRefusal::ReceiverForgot,
            known => known,
        }
    }

    /// Truncates the texts in the refusal, so that they fit into a handshake response.
    pub(crate) fn shortened(mut self) -> Self {
        match &mut self {
            ConnectionRefusal::NotAtItsAddress {
                address, reason, ..
            } => {
                shorten(address, LONGEST_ADDRESS);
                shorten(reason, LONGEST_REASON);
            }
            ConnectionRefusal::Copy { address, .. } => shorten(address, LONGEST_ADDRESS),
            _ => {}
        }
        self
    }
}

/// Truncates a text to at most this many bytes, at a character boundary.
fn shorten(text: &mut String, most: usize) {
    let end = (0..=most).rev().find(|end| text.is_char_boundary(*end));
    if text.len() > most {
        text.truncate(end.unwrap_or(0));
    }
}

/// The client of an accepted connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A member of our cluster.
    Member {
        /// Its Raft node id.
        id: MemberId,
        /// The boot id of its process.
        start: u64,
        /// Whether the client is in the local membership. If not, it has just joined or was removed.
        known: bool,
    },
    /// Any other process. It may only send the requests that are open to non-members.
    Guest,
}

/// A peer whose record of this member belongs to a history from which this member [has
/// forked](BootHistory::has_forked).
#[derive(Debug, Clone)]
pub(crate) struct ForkedPeer {
    pub(crate) party: Party,
    /// Where it was reached.
    pub(crate) address: String,
}

/// Returns the vote of the running member.
type CurrentVote = dyn Fn() -> Option<LeaderId> + Send + Sync;

/// The identity of this process, and whether it is fenced.
pub(crate) struct Me {
    name: String,
    instance: u128,
    lineage: Lineage,
    /// Raised when a snapshot replaces the registry.
    incarnation: AtomicU64,
    place: OnceLock<Place>,
    /// The addresses at which peers look for this member.
    addresses: OnceLock<Vec<String>>,
    verdict: watch::Sender<Option<SpeakerBan>>,
    vote: OnceLock<Box<CurrentVote>>,
    /// By instance. Each attempt to dial such a peer adds it again.
    forked_peers: Mutex<BTreeMap<u128, ForkedPeer>>,
}

impl Me {
    /// A process that has just started on an empty data path.
    #[cfg(test)]
    pub(crate) fn new(name: &str, instance: u128) -> Result<Self> {
        let mut lineage = Lineage::default();
        lineage.begin(rand::random(), Default::default());
        Me::remembering(name, instance, lineage)
    }

    /// A process that has just started on a data path with this boot history.
    pub(crate) fn remembering(name: &str, instance: u128, lineage: Lineage) -> Result<Self> {
        if name.len() > LONGEST_NAME {
            return Err(Error::Membership(format!(
                "--name: the name has {} bytes, the limit is {LONGEST_NAME}",
                name.len()
            )));
        }
        Ok(Me {
            name: name.to_string(),
            instance,
            lineage,
            incarnation: AtomicU64::new(0),
            place: OnceLock::new(),
            addresses: OnceLock::new(),
            verdict: watch::Sender::new(None),
            vote: OnceLock::new(),
            forked_peers: Mutex::default(),
        })
    }

    /// Raises the member's incarnation to at least this one.
    pub(crate) fn raise_incarnation(&self, incarnation: u64) {
        self.incarnation.fetch_max(incarnation, Ordering::AcqRel);
    }

    /// Whether the data path has everything that a peer has recorded of this member.
    pub(crate) fn remembers(&self, known: &Known) -> bool {
        let is_other_member = self.place().is_none_or(|place| place.id != known.id);
        is_other_member
            || (self.lineage.remembers(known)
                && known.incarnation <= self.incarnation.load(Ordering::Acquire))
    }

    /// Reads the member's vote with this function from now on. Only the first call has an effect.
    pub(crate) fn track_vote(&self, vote: impl Fn() -> Option<LeaderId> + Send + Sync + 'static) {
        let _ = self.vote.set(Box::new(vote));
    }

    /// Whether the data path lacks something that a peer has recorded, and has continued without it: see
    /// [`BootHistory::has_forked`].
    pub(crate) fn has_forked(&self, known: &Known) -> bool {
        let vote = self.vote.get().and_then(|vote| vote());
        !self.remembers(known) && self.lineage.has_forked(known, vote)
    }

    /// Records a peer from whose history this member's has forked.
    pub(crate) fn record_forked_peer(&self, peer: ForkedPeer) {
        let mut peers = self.forked_peers.lock();
        peers.insert(peer.party.instance, peer);
    }

    /// Returns the peers that were recorded since the last call.
    pub(crate) fn take_forked_peers(&self) -> Vec<ForkedPeer> {
        let mut peers = self.forked_peers.lock();
        std::mem::take(&mut *peers).into_values().collect()
    }

    /// Whether this member may vote for a candidate whose log ends at `last`: see [`BootHistory::may_vote_for`].
    pub(crate) fn may_elect(&self, last: Option<LogId>) -> bool {
        self.lineage.may_elect(last)
    }

    /// Fences this process. The first reason is kept, except that a duplicate node takes precedence over the other
    /// reasons.
    pub(crate) fn condemn(&self, verdict: SpeakerBan) {
        self.verdict.send_if_modified(|known| {
            let counts = match known {
                None => true,
                Some(SpeakerBan::Forgotten { .. } | SpeakerBan::Forked { .. }) => {
                    matches!(verdict, SpeakerBan::Copy { .. })
                }
                Some(SpeakerBan::Copy { .. }) => false,
            };
            if counts {
                *known = Some(verdict);
            }
            counts
        });
    }

    /// Subscribes to the reason why this process is fenced.
    pub(crate) fn verdict(&self) -> watch::Receiver<Option<SpeakerBan>> {
        self.verdict.subscribe()
    }

    /// Sets the cluster and node id that handshakes report. Only the first call has an effect.
    pub(crate) fn take_place(&self, place: Place) {
        let _ = self.place.set(place);
    }

    /// Records the addresses at which peers look for this member. Only the first call has an effect.
    pub(crate) fn belongs_at(&self, addresses: Vec<String>) {
        let _ = self.addresses.set(addresses);
    }

    /// Whether a peer's response may fence this process. A duplicate of this member that runs at another member's
    /// address rejects this process too, but in that case the duplicate is the one at fault.
    pub(crate) fn is_judged_by(&self, peer: &Party, address: &str) -> bool {
        let own = self.addresses.get();
        !self.is_twin(peer) || own.is_some_and(|own| own.iter().any(|own| own == address))
    }

    /// This member's cluster and node id, if it has joined a cluster.
    pub(crate) fn place(&self) -> Option<Place> {
        self.place.get().copied()
    }

    /// Decides whether to accept a connection, and identifies its caller. `known` returns the instance that the cluster
    /// has recorded for a member.
    pub(crate) fn admit(
        &self,
        introduction: &Introduction,
        known: impl FnOnce(MemberId) -> Option<u128>,
    ) -> std::result::Result<Sender, ConnectionRefusal> {
        let (ours, theirs) = (self.place(), introduction.from.place);
        let theirs = theirs.filter(|place| ours.is_some_and(|ours| ours.cluster == place.cluster));
        if theirs.is_some()
            && let Some(known) = &introduction.known
            && !self.remembers(known)
        {
            return Err(ConnectionRefusal::ReceiverForgot);
        }
        let Some(to) = introduction.to else {
            return Ok(Sender::Guest);
        };
        let ours = ours.ok_or(ConnectionRefusal::NoCluster)?;
        let id = theirs.ok_or(ConnectionRefusal::ForeignCluster)?.id;
        if to.id != ours.id {
            return Err(ConnectionRefusal::OtherMember { id: ours.id });
        }
        if to.instance != self.instance {
            return Err(ConnectionRefusal::OtherInstance);
        }
        match known(id) {
            Some(instance) if instance != introduction.from.instance => {
                Err(ConnectionRefusal::UnknownInstance { id })
            }
            known => Ok(Sender::Member {
                id,
                start: introduction.from.start,
                known: known.is_some(),
            }),
        }
    }

    /// Whether the other process runs on the same data path, or on a copy of it.
    pub(crate) fn is_twin(&self, other: &Party) -> bool {
        let me = self.party();
        me.place.is_some()
            && (other.place, other.instance) == (me.place, me.instance)
            && other.start != me.start
    }

    /// The identity that this process presents in handshakes.
    pub(crate) fn party(&self) -> Party {
        Party {
            name: self.name.clone(),
            instance: self.instance,
            start: self.lineage.current().unwrap_or_default(),
            place: self.place(),
            software: env!("CARGO_PKG_VERSION").to_string(),
            level: LEVEL,
        }
    }
}

/// The reason why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The connection broke.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other side does not speak this protocol.
    #[error("it does not speak raftlookupd's peer protocol, or only an early version of it")]
    Foreign,
    /// The other side speaks TLS.
    #[error(
        "only one of the two members uses TLS: start all members with --peer-tls-cert, or none"
    )]
    Tls,
    /// The other side wants to authenticate with a cluster secret, and this process has none.
    #[error("{}", ConnectionRefusal::OneSecret)]
    Secret,
    /// The other side speaks another version of the protocol.
    #[error(
        "it speaks version {0} of the peer protocol, but this member speaks version {FORMAT}. {UPGRADE_ADVICE}"
    )]
    OtherFormat(u8),
    /// The message is too long, or cannot be decoded.
    #[error("its handshake cannot be read: {0}")]
    Garbled(String),
}

/// Sends a handshake request or response in this protocol version.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    format: u8,
    value: &impl Serialize,
) -> io::Result<()> {
    let body = encode("a handshake", value).map_err(io::Error::other)?;
    send_bytes(stream, format, &body).await
}

/// Sends a message of the handshake.
pub(crate) async fn send_bytes(
    stream: &mut (impl AsyncWrite + Unpin),
    format: u8,
    body: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(body.len()).map_err(io::Error::other)?;
    let mut bytes = Vec::with_capacity(PRELUDE + body.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.push(format);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(body);
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// The first byte of a TLS handshake record, and of a TLS alert.
const TLS: [u8; 2] = [0x16, 0x15];

/// Receives the beginning of a message: its protocol version, and the length of its body.
pub(crate) async fn receive_prelude(
    stream: &mut (impl AsyncRead + Unpin),
) -> std::result::Result<(u8, usize), HandshakeError> {
    let mut prelude = [0; PRELUDE];
    stream.read_exact(&mut prelude).await?;
    let [m0, m1, m2, m3, format, high, low] = prelude;
    if [m0, m1, m2, m3] != MAGIC {
        let is_tls = TLS.contains(&m0) && m1 == 3;
        return Err(if is_tls {
            HandshakeError::Tls
        } else {
            HandshakeError::Foreign
        });
    }
    Ok((format, usize::from(u16::from_be_bytes([high, low]))))
}

/// Reads the body of a message that will be refused. Closing a socket with unread bytes could discard the response.
pub(crate) async fn skip(stream: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<()> {
    let mut ignored = [0; LONGEST];
    match ignored.get_mut(..length) {
        Some(rest) => stream.read_exact(rest).await.map(drop),
        None => Ok(()),
    }
}

/// Receives a handshake request or response, and its protocol version. Reads no byte beyond the message.
pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> std::result::Result<(u8, T), HandshakeError> {
    let (format, length) = receive_prelude(stream).await?;
    if format == PROOF {
        skip(stream, length).await?;
        return Err(HandshakeError::Secret);
    }
    if format != SECRET_REFUSAL_FORMAT && !(OLDEST_FORMAT..=FORMAT).contains(&format) {
        return Err(HandshakeError::OtherFormat(format));
    }
    let mut bytes = [0; LONGEST - PRELUDE];
    let Some(body) = bytes.get_mut(..length) else {
        return Err(HandshakeError::Garbled(format!("it has {length} bytes")));
    };
    stream.read_exact(body).await?;
    if format == SECRET_REFUSAL_FORMAT {
        // Builds from before the first release use this version for everything.
        return Err(if is_secret_refusal(body) {
            HandshakeError::Secret
        } else {
            HandshakeError::OtherFormat(format)
        });
    }
    let value =
        decode("a handshake", body).map_err(|error| HandshakeError::Garbled(error.to_string()))?;
    Ok((format, value))
}

/// Whether these bytes are a handshake response of [`SECRET_REFUSAL_VERSION`] that demands a cluster secret.
fn is_secret_refusal(body: &[u8]) -> bool {
    type PartyWithoutLevel = (String, u128, u64, Option<Place>, String);
    let welcome = decode::<(PartyWithoutLevel, _, Option<Known>)>("a handshake", body);
    matches!(welcome, Ok((_, Some(ConnectionRefusal::OneSecret), _)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::identity::lineage::Promises;

    fn introduction(from: &Me, to: Option<Recipient>) -> Introduction {
        Introduction {
            from: from.party(),
            to,
            class: Class::Small,
            known: None,
        }
    }

    fn member(name: &str, instance: u128, cluster: u128, id: MemberId) -> Me {
        let me = Me::new(name, instance).unwrap();
        me.take_place(Place { cluster, id });
        me
    }

    #[test]
    fn a_copy_at_another_members_address_does_not_count() {
        let me = member("c", 30, 7, 3);
        me.belongs_at(vec!["host3:4162".into()]);
        let copy = member("c", 30, 7, 3).party();
        assert!(me.is_judged_by(&copy, "host3:4162"));
        assert!(!me.is_judged_by(&copy, "host1:4162"));
        let peer = member("a", 10, 7, 1).party();
        assert!(me.is_judged_by(&peer, "host1:4162"));
    }

    #[test]
    fn admission() {
        let b = member("b", 20, 7, 2);
        let me = Some(Recipient {
            id: 2,
            instance: 20,
        });
        let a = member("a", 10, 7, 1);
        let known = |id| (id == 1).then_some(10);
        let admit = |from: &Me, to| b.admit(&introduction(from, to), known);
        let sender = |of: &Me, id, known| {
            let start = of.party().start;
            Ok(Sender::Member { id, start, known })
        };
        assert_eq!(admit(&a, me), sender(&a, 1, true));
        let d = member("d", 40, 7, 4);
        assert_eq!(admit(&d, me), sender(&d, 4, false));
        assert_eq!(admit(&a, None), Ok(Sender::Guest));

        let other_id = Some(Recipient {
            id: 3,
            instance: 20,
        });
        assert_eq!(
            admit(&a, other_id),
            Err(ConnectionRefusal::OtherMember { id: 2 })
        );
        let other_path = Some(Recipient {
            id: 2,
            instance: 21,
        });
        assert_eq!(admit(&a, other_path), Err(ConnectionRefusal::OtherInstance));
        let foreign = Err(ConnectionRefusal::ForeignCluster);
        assert_eq!(admit(&member("a", 10, 8, 1), me), foreign);
        assert_eq!(admit(&Me::new("a", 10).unwrap(), me), foreign);
        let copied = Err(ConnectionRefusal::UnknownInstance { id: 1 });
        assert_eq!(admit(&member("a", 11, 7, 1), me), copied);
        // Its instance may be recorded any moment, and every process may ask for an identity.
        let fresh = Me::new("b", 20).unwrap();
        let refused = fresh.admit(&introduction(&a, me), known);
        assert_eq!(refused, Err(ConnectionRefusal::NoCluster));
        let asked = fresh.admit(&introduction(&a, None), known);
        assert_eq!(asked, Ok(Sender::Guest));
    }

    #[test]
    fn a_running_original_takes_precedence_over_forgotten_promises() {
        let me = member("a", 10, 7, 1);
        let forgotten = |by: &str| SpeakerBan::Forgotten { by: by.into() };
        let copy = SpeakerBan::Copy {
            by: "b".into(),
            address: "a:1".into(),
        };
        for (verdict, expected) in [
            (forgotten("b"), forgotten("b")),
            (forgotten("c"), forgotten("b")),
            (copy.clone(), copy.clone()),
            (forgotten("c"), copy),
        ] {
            me.condemn(verdict);
            assert_eq!(*me.verdict().borrow(), Some(expected));
        }
    }

    #[test]
    fn a_process_that_has_forgotten_promises_is_refused() {
        let (a, b) = (member("a", 10, 7, 1), member("b", 20, 7, 2));
        let known = |id, start, incarnation| Known {
            id,
            start,
            promised: Promises::default(),
            incarnation,
        };
        let start = b.party().start;
        b.raise_incarnation(3);
        for (known, admitted) in [
            (known(2, start, 3), Ok(Sender::Guest)),
            (known(2, start, 4), Err(ConnectionRefusal::ReceiverForgot)),
            (
                known(2, start ^ 1, 3),
                Err(ConnectionRefusal::ReceiverForgot),
            ),
            // It refers to another member.
            (known(3, start ^ 1, 3), Ok(Sender::Guest)),
        ] {
            let introduction = Introduction {
                known: Some(known),
                ..introduction(&a, None)
            };
            assert_eq!(b.admit(&introduction, |_| None), admitted, "{known:?}");
        }
        let foreign = Introduction {
            known: Some(known(2, start ^ 1, 3)),
            ..introduction(&member("a", 10, 8, 1), None)
        };
        assert_eq!(b.admit(&foreign, |_| None), Ok(Sender::Guest));
    }

    #[test]
    fn the_longest_name_fits_into_an_introduction() {
        assert!(Me::new(&"n".repeat(LONGEST_NAME + 1), 1).is_err());
        let name = "n".repeat(LONGEST_NAME);
        let me = member(&name, u128::MAX, u128::MAX, u64::MAX);
        let to = Recipient {
            id: u64::MAX,
            instance: u128::MAX,
        };
        let known = Known {
            id: u64::MAX,
            start: u64::MAX,
            promised: Promises {
                term: u64::MAX,
                candidate: u64::MAX,
                next: u64::MAX,
            },
            incarnation: u64::MAX,
        };
        let longest = Introduction {
            known: Some(known),
            ..introduction(&me, Some(to))
        };
        let longest = encode("a handshake", &longest).unwrap();
        assert!(PRELUDE + longest.len() < LONGEST);

        let refused = ConnectionRefusal::NotAtItsAddress {
            id: u64::MAX,
            address: "ä".repeat(500),
            reason: "€".repeat(500),
        };
        let longest = Welcome {
            from: me.party(),
            refused: Some(refused.shortened()),
            known: Some(known),
        };
        let longest = encode("a handshake", &longest).unwrap();
        assert!(PRELUDE + longest.len() < LONGEST);
    }

    /// The message received from these bytes, and the number of bytes read.
    async fn receive_from(
        bytes: &[u8],
    ) -> (std::result::Result<Introduction, HandshakeError>, usize) {
        let mut stream = bytes;
        let received = receive(&mut stream).await;
        let received = received.map(|(_, received)| received);
        (received, bytes.len() - stream.len())
    }

    #[tokio::test]
    async fn a_peer_from_before_the_previous_release_is_told_how_to_upgrade() {
        for format in 5..OLDEST_FORMAT {
            let mut sent = Vec::new();
            let message = introduction(&member("a", 10, 7, 1), None);
            send(&mut sent, format, &message).await.unwrap();
            let error = receive_from(&sent).await.0.unwrap_err().to_string();
            assert!(error.contains("one release at a time"), "{format}: {error}");
        }
    }

    #[tokio::test]
    async fn the_previous_release_is_understood_when_it_asks_for_a_secret() {
        let sent =
            b"RLKP\x05\x00\x27\x02\x1ea member with a cluster secret\x00\x00\x00\x00\x01\n\x00";
        let error = receive::<Welcome>(&mut &sent[..]).await.unwrap_err();
        assert!(matches!(error, HandshakeError::Secret), "{error}");
    }

    #[tokio::test]
    async fn received_messages_are_bounded() {
        let mut sent = Vec::new();
        let message = introduction(&member("a", 10, 7, 1), None);
        send(&mut sent, FORMAT, &message).await.unwrap();
        let length = sent.len();
        sent.extend([0; 10_000]);
        let (received, read) = receive_from(&sent).await;
        assert_eq!((received.unwrap(), read), (message, length));

        let other = [b"RLKP\xff", &[0; 10_000][..]].concat();
        let (received, read) = receive_from(&other).await;
        assert!(matches!(received, Err(HandshakeError::OtherFormat(255))));
        assert_eq!(read, PRELUDE);
        let long = [b"RLKP\x09\xff\xff", &[0; 100_000][..]].concat();
        let (received, read) = receive_from(&long).await;
        assert!(matches!(received, Err(HandshakeError::Garbled(_))));
        assert_eq!(read, PRELUDE);
        let garbage = [b"RLKP\x09\x00\x09", &[9; 9][..]].concat();
        let (received, _) = receive_from(&garbage).await;
        assert!(matches!(received, Err(HandshakeError::Garbled(_))));
        let (received, _) = receive_from(b"POST /raft/vote HTTP/1.1\r\n").await;
        assert!(matches!(received, Err(HandshakeError::Foreign)));
        let (received, _) = receive_from(b"RLKP\x09\x00\x09 ").await;
        assert!(matches!(received, Err(HandshakeError::Io(_))));
    }
}
