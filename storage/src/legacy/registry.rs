//! Rebuilds a registry of data format 3. PURE.
//!
//! That version recorded sessions, this one records producers. So its rows and events are translated to
//! events of this version, and applied to an empty registry. Names without producers are pinned: that
//! version kept them indefinitely.
//!
//! The types are only decoded. The order of their fields and variants is that of the stored bytes.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::legacy::encoding::from_version_1;
use crate::registry::db::RegistrationDb;
use crate::registry::event::{Event, MemberBatch, Proposal, Refusal};
use crate::registry::rows::{ProducerNumber, row_hash};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, UnixMillis, is_ephemeral};

/// The content of a log entry.
#[derive(Deserialize)]
pub struct LegacyProposal {
    batches: Vec<LegacyBatch>,
    leader_events: Vec<LegacyEvent>,
}

#[derive(Deserialize)]
struct LegacyBatch {
    member: MemberId,
    incarnation: u64,
    sequence: u64,
    events: Vec<LegacyEvent>,
}

#[derive(Deserialize)]
enum LegacyEvent {
    Attach(ProducerId, LegacySession, String, PeerInfo, UnixMillis),
    Claim(LegacySession, String, Option<String>),
    Release(LegacySession, String, Option<String>),
    Detach(LegacySession),
    SetActive(LegacySession, bool),
    CreateTopic(String),
    DeleteTopic(String),
    CreateChannel(String, String),
    DeleteChannel(String, String),
    Tombstone(String, String, UnixMillis),
    SuspendMember(#[expect(dead_code)] MemberId),
    ResumeMember(#[expect(dead_code)] MemberId),
    RemoveMember(MemberId),
    Sweep,
}

/// A session of a member: its incarnation, and a number. Of two sessions of a producer, the greater is the newer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct LegacySession(u64, u64);

/// The session of an attachment that had ended and still had claims to be removed.
const ENDED_SESSION: LegacySession = LegacySession(0, 0);

/// The incarnation of a removed member.
const REMOVED_INCARNATION: u64 = u64::MAX;

#[derive(Deserialize)]
struct LegacyMemberRow {
    incarnation: u64,
    sequence: u64,
    _refused: Vec<(u32, Refusal)>,
    _suspended: bool,
}

#[derive(Deserialize)]
struct LegacyAttachmentRow {
    session: LegacySession,
    remote_address: String,
    info: PeerInfo,
    active: bool,
    at: UnixMillis,
}

/// The claims of one name.
type LegacyClaims = Vec<(ProducerNumber, MemberId)>;

#[derive(Deserialize)]
struct LegacyTopic {
    claims: LegacyClaims,
    channels: BTreeMap<String, LegacyClaims>,
    tombstones: BTreeMap<ProducerNumber, UnixMillis>,
}

/// A registry to which the rest of the log can be applied.
#[derive(Default)]
pub struct LegacyRegistry {
    db: RegistrationDb,
    /// The newest session of each producer at each member.
    sessions: BTreeMap<(MemberId, LegacySession), ProducerId>,
    /// Incarnation and sequence number of each member's last batch.
    last_batches: BTreeMap<MemberId, (u64, u64)>,
    /// The last sequence number of each member in `db`.
    sequences: BTreeMap<MemberId, u64>,
    /// The latest time of an event.
    latest_event_time: UnixMillis,
}

impl LegacyRegistry {
    /// Rebuilds the registry from all rows of its table, in the order of their keys.
    ///
    /// # Errors
    /// [`Error::Encoding`] if rows are damaged, or do not have this state hash.
    pub fn from_rows(rows: &[(Vec<u8>, Vec<u8>)], state_hash: u128) -> Result<LegacyRegistry> {
        let rows = LegacyRows::read(rows)?;
        if rows.hash != state_hash {
            return Err(invalid("rows are missing or changed"));
        }
        let mut registry = LegacyRegistry::default();
        let applied = rows
            .members
            .iter()
            .map(|(member, row)| (*member, (row.incarnation, row.sequence)));
        registry.last_batches = applied.collect();
        let (batches, leader_events) = rows.into_events()?;
        registry.apply_translated(batches, leader_events)?;
        Ok(registry)
    }

    /// Applies a log entry.
    ///
    /// # Errors
    /// As [`RegistrationDb::apply`].
    pub fn apply(&mut self, proposal: LegacyProposal) -> Result<()> {
        for batch in proposal.batches {
            let last = self.last_batches.entry(batch.member).or_default();
            let this = (batch.incarnation, batch.sequence);
            // A repeated batch, or one of a removed member.
            if this > *last {
                *last = this;
                self.apply_translated([(batch.member, batch.events)], Vec::new())?;
            }
        }
        self.apply_translated([], proposal.leader_events)
    }

    /// The latest time in an event; `None` if there was none.
    pub fn last_change(&self) -> Option<UnixMillis> {
        (self.latest_event_time > 0).then_some(self.latest_event_time)
    }

    /// Pins the names that have no producer, and returns the registry.
    ///
    /// # Errors
    /// As [`RegistrationDb::apply`].
    pub fn finish(mut self) -> Result<RegistrationDb> {
        let (idle, _) = self.db.unmarked_idle_names_after(None, usize::MAX);
        let is_persistent = |name: &str| !is_ephemeral(name);
        let idle = idle.into_iter().filter(|(topic, channel)| {
            is_persistent(topic) && channel.as_deref().is_none_or(is_persistent)
        });
        let pin = |(topic, channel)| Event::Pin {
            topic,
            channel,
            pinned: true,
        };
        let leader_events = idle.map(pin).collect();
        self.db.apply(&Proposal {
            batches: Vec::new(),
            leader_events,
        })?;
        Ok(self.db)
    }

    /// Translates events and applies them.
    fn apply_translated(
        &mut self,
        batches: impl IntoIterator<Item = (MemberId, Vec<LegacyEvent>)>,
        leader_events: Vec<LegacyEvent>,
    ) -> Result<()> {
        let mut proposal = Proposal::default();
        for (member, events) in batches {
            let events = events
                .into_iter()
                .filter_map(|event| self.translate(member, event))
                .collect();
            let sequence = self.sequences.entry(member).or_default();
            *sequence += 1;
            proposal.batches.push(MemberBatch {
                member,
                incarnation: 1,
                sequence: *sequence,
                at: self.latest_event_time,
                events,
            });
        }
        let leader_events = leader_events.into_iter();
        proposal.leader_events = leader_events
            .filter_map(|event| self.translate(0, event))
            .collect();
        self.db.apply(&proposal)?;
        // Large changes take several steps, which this version's log has as events.
        while self.db.needs_sweep() {
            let leader_events = vec![Event::Sweep];
            self.db.apply(&Proposal {
                batches: Vec::new(),
                leader_events,
            })?;
        }
        Ok(())
    }

    /// Translates an event to the current version; `None` if it has no effect.
    fn translate(&mut self, member: MemberId, event: LegacyEvent) -> Option<Event> {
        let producer = |session| self.sessions.get(&(member, session)).cloned();
        Some(match event {
            LegacyEvent::Attach(producer, session, remote_address, info, at) => {
                let known = self
                    .sessions
                    .iter()
                    .find(|((at, _), known)| *at == member && **known == producer);
                if let Some((known, _)) = known {
                    let known = *known;
                    if known.1 > session {
                        return None;
                    }
                    self.sessions.remove(&known);
                }
                self.sessions.insert((member, session), producer.clone());
                self.latest_event_time = self.latest_event_time.max(at);
                Event::Attach {
                    producer,
                    remote_address,
                    info,
                    at,
                }
            }
            LegacyEvent::Claim(session, topic, channel) => Event::Claim {
                producer: producer(session)?,
                topic,
                channel,
            },
            LegacyEvent::Release(session, topic, channel) => Event::Release {
                producer: producer(session)?,
                topic,
                channel,
            },
            LegacyEvent::Detach(session) => Event::Detach {
                producer: self.sessions.remove(&(member, session))?,
                at: self.latest_event_time.into(),
            },
            LegacyEvent::SetActive(session, active) => Event::SetActive {
                producer: producer(session)?,
                active,
            },
            LegacyEvent::CreateTopic(topic) => Event::CreateTopic { topic },
            LegacyEvent::DeleteTopic(topic) => Event::DeleteTopic { topic },
            LegacyEvent::CreateChannel(topic, channel) => Event::CreateChannel { topic, channel },
            LegacyEvent::DeleteChannel(topic, channel) => Event::DeleteChannel { topic, channel },
            LegacyEvent::Tombstone(topic, node, at) => {
                self.latest_event_time = self.latest_event_time.max(at);
                Event::Tombstone { topic, node, at }
            }
            // The next start of the member ends its absence.
            LegacyEvent::SuspendMember(_) | LegacyEvent::ResumeMember(_) | LegacyEvent::Sweep => {
                return None;
            }
            LegacyEvent::RemoveMember(member) => {
                self.last_batches
                    .insert(member, (REMOVED_INCARNATION, u64::MAX));
                Event::RemoveMember { member }
            }
        })
    }
}

/// The events of each member.
type LegacyBatches = BTreeMap<MemberId, Vec<LegacyEvent>>;

/// The decoded rows of a registry.
#[derive(Default)]
struct LegacyRows {
    members: BTreeMap<MemberId, LegacyMemberRow>,
    producers: BTreeMap<ProducerNumber, ProducerId>,
    attachments: BTreeMap<(ProducerNumber, MemberId), LegacyAttachmentRow>,
    topics: BTreeMap<String, LegacyTopic>,
    hash: u128,
}

impl LegacyRows {
    fn read(rows: &[(Vec<u8>, Vec<u8>)]) -> Result<LegacyRows> {
        let mut read = LegacyRows::default();
        let mut topics: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
        for (key, value) in rows {
            if let [b't', rest @ ..] = key.as_slice() {
                // The name, a zero, and the number of the piece: large topics have several.
                let name = rest.split(|byte| *byte == 0).next().unwrap_or_default();
                topics.entry(name).or_default().extend(value);
                continue;
            }
            read.hash = read.hash.wrapping_add(row_hash(key, value));
            match key.as_slice() {
                [b'm', id @ ..] => {
                    let row = decode_v1("a member row", value)?;
                    read.members.insert(u64::from_be_bytes(to_array(id)?), row);
                }
                [b'p', number @ ..] => {
                    let id = decode_v1("a producer row", value)?;
                    read.producers
                        .insert(u32::from_be_bytes(to_array(number)?), id);
                }
                [b'a', a, b, c, d, member @ ..] => {
                    let number = u32::from_be_bytes([*a, *b, *c, *d]);
                    let row = decode_v1("an attachment row", value)?;
                    let member = u64::from_be_bytes(to_array(member)?);
                    read.attachments.insert((number, member), row);
                }
                _ => return Err(invalid(format!("it has a row {}", key.escape_ascii()))),
            }
        }
        for (name, pieces) in topics {
            let name = String::from_utf8_lossy(name).into_owned();
            let topic = LegacyTopic::decode(&name, &pieces)?;
            read.hash = read.hash.wrapping_add(topic.hash(&name)?);
            read.topics.insert(name, topic);
        }
        Ok(read)
    }

    /// The events that reproduce these rows: the batches of the members, and the leader's events.
    fn into_events(mut self) -> Result<(LegacyBatches, Vec<LegacyEvent>)> {
        let mut batches = LegacyBatches::new();
        let mut leader_events = Vec::new();
        // Includes members without attachments, because node ids are never reused.
        for (id, row) in &self.members {
            match row.incarnation {
                REMOVED_INCARNATION => leader_events.push(LegacyEvent::RemoveMember(*id)),
                _ => drop(batches.insert(*id, Vec::new())),
            }
        }
        let mut nodes = BTreeMap::new();
        self.attachments
            .retain(|_, row| row.session != ENDED_SESSION);
        for ((number, member), row) in &self.attachments {
            let id = self
                .producers
                .get(number)
                .ok_or_else(|| invalid(format!("producer {number} is missing")))?;
            let node = format!("{}:{}", id.broadcast_address, row.info.http_port);
            nodes.insert(*number, node);
            let (info, address) = (row.info.clone(), row.remote_address.clone());
            batches.entry(*member).or_default().extend([
                LegacyEvent::Attach(id.clone(), row.session, address, info, row.at),
                LegacyEvent::SetActive(row.session, row.active),
            ]);
        }
        for (name, topic) in self.topics {
            leader_events.push(LegacyEvent::CreateTopic(name.clone()));
            let channels = topic
                .channels
                .into_iter()
                .map(|(channel, claims)| (Some(channel), claims));
            for (channel, claims) in channels.chain([(None, topic.claims)]) {
                for (producer, member) in claims {
                    if let Some(row) = self.attachments.get(&(producer, member)) {
                        let claim = LegacyEvent::Claim(row.session, name.clone(), channel.clone());
                        batches.entry(member).or_default().push(claim);
                    }
                }
                leader_events.extend(
                    channel.map(|channel| LegacyEvent::CreateChannel(name.clone(), channel)),
                );
            }
            leader_events.extend(topic.tombstones.into_iter().filter_map(|(producer, at)| {
                let node = nodes.get(&producer)?.clone();
                Some(LegacyEvent::Tombstone(name.clone(), node, at))
            }));
        }
        Ok((batches, leader_events))
    }
}

impl LegacyTopic {
    fn decode(name: &str, pieces: &[u8]) -> Result<LegacyTopic> {
        match pieces.split_first_chunk() {
            Some((length, packed)) if u32::from_be_bytes(*length) as usize == packed.len() => {
                decode_v1("a topic", packed)
            }
            _ => Err(invalid(format!("pieces of topic {name} are missing"))),
        }
    }

    /// The sum of the hashes of the topic's rows, as that version counted them.
    fn hash(&self, topic: &str) -> Result<u128> {
        let key = |kind: &[u8], names: &[&str], numbers: &[&[u8]]| {
            let names = names.iter().map(|name| [name.as_bytes(), &[0]].concat());
            [kind, &names.collect::<Vec<_>>().concat(), &numbers.concat()].concat()
        };
        let claims = |channel: &str, claims: &LegacyClaims| {
            claims
                .iter()
                .map(|(producer, member)| {
                    let numbers = [&producer.to_be_bytes()[..], &member.to_be_bytes()];
                    row_hash(&key(b"r", &[topic, channel], &numbers), &[])
                })
                .fold(0, u128::wrapping_add)
        };
        let mut hash = row_hash(&key(b"t", &[topic], &[]), &[]);
        hash = hash.wrapping_add(claims("", &self.claims));
        for (channel, of_channel) in &self.channels {
            hash = hash.wrapping_add(row_hash(&key(b"c", &[topic, channel], &[]), &[]));
            hash = hash.wrapping_add(claims(channel, of_channel));
        }
        for (producer, at) in &self.tombstones {
            let key = key(b"x", &[topic], &[&producer.to_be_bytes()]);
            let value = encode("a tombstone row", at)?;
            let value = [&[1], value.get(1..).unwrap_or_default()].concat();
            hash = hash.wrapping_add(row_hash(&key, &value));
        }
        Ok(hash)
    }
}

fn decode_v1<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T> {
    decode(what, &from_version_1(what, bytes.to_vec())?)
}

fn to_array<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    let array = bytes.try_into();
    array.map_err(|_| invalid("a key is not as long as it should be"))
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::Encoding {
        what: "a registry of format 3",
        reason: reason.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::fixture::producer;

    #[test]
    fn damaged_rows_are_not_converted() {
        assert!(LegacyRegistry::from_rows(&[], 0).is_ok());
        let row = |key: &[u8]| vec![(key.to_vec(), vec![9])];
        for (rows, cause) in [
            (Vec::new(), "rows are missing or changed"),
            (row(b"?"), "it has a row ?"),
            (row(b"p0001"), "version 1"),
            (row(b"torders"), "pieces of topic orders are missing"),
        ] {
            let error = LegacyRegistry::from_rows(&rows, 1).err().unwrap();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn events_of_replaced_sessions_and_removed_members_have_no_effect() {
        let attach = |number| {
            let session = LegacySession(1, number);
            LegacyEvent::Attach(
                producer("h1"),
                session,
                String::new(),
                PeerInfo::default(),
                1,
            )
        };
        let claim =
            |number, topic: &str| LegacyEvent::Claim(LegacySession(1, number), topic.into(), None);
        let mut registry = LegacyRegistry::default();
        let entries = [
            (vec![attach(1), attach(3), claim(1, "replaced")], None),
            (vec![attach(2), claim(2, "late"), claim(3, "newest")], None),
            (Vec::new(), Some(LegacyEvent::RemoveMember(1))),
            (vec![LegacyEvent::CreateTopic("removed".into())], None),
        ];
        for (sequence, (events, leader_event)) in (1..).zip(entries) {
            let batches = vec![LegacyBatch {
                member: 1,
                incarnation: 1,
                sequence,
                events,
            }];
            let leader_events = Vec::from_iter(leader_event);
            registry
                .apply(LegacyProposal {
                    batches,
                    leader_events,
                })
                .unwrap();
        }
        let db = registry.finish().unwrap();
        assert_eq!(Vec::from_iter(db.topics()), ["newest"]);
        assert!(db.member(1).unwrap().removed);
    }
}
