//! Encodes the registry as rows with ordered keys and small values. PURE.
//!
//! A key starts with a letter for its kind. Names end with a zero byte (no valid name contains one) and numbers are
//! big-endian, so that keys sort as the values do. The sum of the hashes of all rows is the state hash.
//!
//! On disk and in snapshots, each [`Row`] is a separate value. The rows of a topic are stored together as one value,
//! but are hashed individually, without copying names.

use serde::{Deserialize, Serialize};

use crate::encoding::{decode, encode};
use crate::error::{Error, Result};
use crate::registry::close::Close;
use crate::registry::event::Refusal;
use crate::registry::history::HistoryEntry;
pub use crate::registry::values::{AttachmentNumber, ProducerNumber};
use crate::registry::values::{MemberId, PeerInfo, ProducerId, RegistrationKey, UnixMillis};

/// A changed row that belongs to no topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowChange {
    /// Its key.
    pub key: Vec<u8>,
    /// Its new value; `None` removes the row.
    pub value: Option<Vec<u8>>,
}

/// A row of the registry that belongs to no topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    /// `m member`: the state of a member.
    Member(MemberId, MemberRow),
    /// `s member incarnation`: when that incarnation began. Kept while attachments of earlier ones
    /// exist.
    IncarnationStart(MemberId, u64, IncarnationStart),
    /// `p number`: the producer with this number.
    Producer(ProducerNumber, ProducerRow),
    /// `a number`: a member has a session of a producer.
    Attachment(AttachmentNumber, AttachmentRow),
    /// `e number`: the attachment has no session, since this time.
    Vacant(AttachmentNumber, UnixMillis),
    /// `d topic channel`: a channel that was deleted recently.
    DeletedChannel(String, String, DeletedChannelRow),
    /// `h number`: an entry of the history.
    History(u64, HistoryEntry),
    /// `w`: the cluster's clock.
    Clock(ClockRow),
    /// `i topic channel`: the name has no producers. Without a channel, that part is empty.
    Idle(String, Option<String>, IdleMarkRow),
    /// `k topic channel`: the name is kept even without producers. If a set declares it, its name follows.
    Pinned(Pin),
}

/// The state of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRow {
    /// The newest incarnation that has proposed a batch.
    pub incarnation: u64,
    /// The last batch of that incarnation that was applied.
    pub sequence: u64,
    /// The refusals of that batch, which are returned again if the batch is repeated.
    pub refused: Vec<(u32, Refusal)>,
    /// Set while the member shows the leader no sign of life.
    pub away: Option<AwayState>,
    /// Whether the member was removed from the cluster. Its late batches are not applied.
    pub removed: bool,
}

/// The absence of a member that shows the leader no sign of life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwayState {
    /// When the leader noticed the absence. The member's attachments are hidden if this is too long ago.
    pub since: UnixMillis,
    /// See [`Event::Away`](crate::registry::event::Event::Away).
    pub last_heard: UnixMillis,
}

/// The start of a member's incarnation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IncarnationStart {
    /// When its first batch was made.
    pub at: UnixMillis,
    /// That of the absence which this start has ended. If the log has no such absence, it is an estimate.
    pub last_heard: UnixMillis,
}

/// A producer with at least one attachment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProducerRow {
    /// The address that consumers dial.
    pub id: ProducerId,
    /// The end of its last session at a present member, if it has not attached anywhere since.
    pub ended: Option<Close>,
}

/// An attachment: this member has at least one session of this producer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachmentRow {
    /// The producer.
    pub producer: ProducerNumber,
    /// The member that has the sessions.
    pub member: MemberId,
    /// The incarnation of that member that recorded it.
    pub incarnation: u64,
    /// The nsqd's address, `ip:port`, in the session that was recorded last.
    pub remote_address: String,
    /// What the nsqd reported in IDENTIFY.
    pub info: PeerInfo,
    /// Whether the member receives PINGs from it.
    pub active: bool,
    /// When the nsqd sent IDENTIFY.
    pub at: UnixMillis,
    /// Whether the attachment has ended and its claims are being removed step by step.
    pub is_leaving: bool,
}

/// A channel that was deleted recently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedChannelRow {
    /// When it was deleted.
    pub at: UnixMillis,
    /// The members at which the deletion was requested, ascending.
    pub members: Vec<MemberId>,
}

/// The cluster's clock, as the leader recorded it last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockRow {
    /// The time.
    pub at: UnixMillis,
    /// The total time for which the cluster has had a leader, in milliseconds. Never decreases.
    pub uptime_ms: u64,
    /// How long names without producers are kept, in milliseconds; 0 keeps them indefinitely.
    pub retention_ms: u64,
}

/// The reason why a name is kept even without producers. Ordered by name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pin {
    /// The topic.
    pub topic: String,
    /// The channel, if only that is kept.
    pub channel: Option<String>,
    /// The set that declares it; `None` if an operator has pinned it.
    pub set: Option<String>,
}

/// A topic or channel without producers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleMarkRow {
    /// When the leader noticed that the name is idle.
    pub since: UnixMillis,
    /// The cluster's [uptime](ClockRow::uptime_ms) at that time.
    pub uptime_ms: u64,
}

impl Row {
    /// The row's key.
    pub fn key(&self) -> Vec<u8> {
        let key = KeyWriter::new;
        match self {
            Row::Member(member, _) => key(b'm').u64(*member).finish(),
            Row::IncarnationStart(member, incarnation, _) => {
                key(b's').u64(*member).u64(*incarnation).finish()
            }
            Row::Producer(number, _) => key(b'p').u32(*number).finish(),
            Row::Attachment(number, _) => key(b'a').u32(*number).finish(),
            Row::Vacant(number, _) => key(b'e').u32(*number).finish(),
            Row::DeletedChannel(topic, channel, _) => key(b'd').name(topic).name(channel).finish(),
            Row::History(number, _) => key(b'h').u64(*number).finish(),
            Row::Clock(_) => key(b'w').finish(),
            Row::Idle(topic, channel, _) => {
                registration_key_writer(b'i', topic, channel.as_ref()).finish()
            }
            Row::Pinned(pin) => {
                let key = registration_key_writer(b'k', &pin.topic, pin.channel.as_ref());
                match &pin.set {
                    Some(set) => key.name(set).finish(),
                    None => key.finish(),
                }
            }
        }
    }

    /// The row's value; empty if the key holds all the information.
    ///
    /// # Errors
    /// [`Error::Encoding`] if the value cannot be represented.
    pub fn value(&self) -> Result<Vec<u8>> {
        match self {
            Row::Member(_, row) => encode("a member row", row),
            Row::IncarnationStart(_, _, start) => encode("a start row", start),
            Row::Producer(_, row) => encode("a producer row", row),
            Row::Attachment(_, row) => encode("an attachment row", row),
            Row::DeletedChannel(_, _, row) => encode("a deleted row", row),
            Row::History(_, entry) => encode("a history entry", entry),
            Row::Clock(row) => encode("a clock row", row),
            Row::Idle(_, _, row) => encode("an idle row", row),
            Row::Vacant(_, at) => Ok(at.to_be_bytes().to_vec()),
            Row::Pinned(..) => Ok(Vec::new()),
        }
    }

    /// Decodes a row.
    ///
    /// # Errors
    /// [`Encoding`](crate::Error::Encoding) if this module would not write that key with that
    /// value.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Row> {
        let (kind, mut reader) = KeyReader::new(key)?;
        let row = match kind {
            b'm' => Row::Member(reader.u64()?, decode("a member row", value)?),
            b's' => {
                Row::IncarnationStart(reader.u64()?, reader.u64()?, decode("a start row", value)?)
            }
            b'p' => Row::Producer(reader.u32()?, decode("a producer row", value)?),
            b'a' => Row::Attachment(reader.u32()?, decode("an attachment row", value)?),
            b'e' => {
                let since = <[u8; 8]>::try_from(value).map_err(|_| bad_key(key))?;
                Row::Vacant(reader.u32()?, u64::from_be_bytes(since))
            }
            b'd' => Row::DeletedChannel(
                reader.name()?,
                reader.name()?,
                decode("a deleted row", value)?,
            ),
            b'h' => Row::History(reader.u64()?, decode("a history entry", value)?),
            b'w' => Row::Clock(decode("a clock row", value)?),
            b'i' => {
                let (topic, channel) = read_registration_key(&mut reader)?;
                Row::Idle(topic, channel, decode("an idle row", value)?)
            }
            b'k' if value.is_empty() => {
                let (topic, channel) = read_registration_key(&mut reader)?;
                let set = (!reader.rest.is_empty()).then(|| reader.name());
                Row::Pinned(Pin {
                    topic,
                    channel,
                    set: set.transpose()?,
                })
            }
            _ => return Err(bad_key(key)),
        };
        reader.finish()?;
        Ok(row)
    }
}

/// Begins the key of a topic, or of a channel of it.
fn registration_key_writer(kind: u8, topic: &str, channel: Option<&String>) -> KeyWriter {
    let channel = channel.map_or("", String::as_str);
    KeyWriter::new(kind).name(topic).name(channel)
}

fn read_registration_key(reader: &mut KeyReader<'_>) -> Result<RegistrationKey> {
    let (topic, channel) = (reader.name()?, reader.name()?);
    Ok((topic, Some(channel).filter(|channel| !channel.is_empty())))
}

/// Builds a key, part by part.
pub(super) struct KeyWriter(Vec<u8>);

impl KeyWriter {
    /// A key of this kind.
    pub(super) fn new(kind: u8) -> Self {
        // This holds a key with two numbers, so that only keys with names have to grow.
        KeyWriter::with_buffer(Vec::with_capacity(1 + 2 * size_of::<u64>()), kind)
    }

    /// A key of this kind, reusing a buffer whose contents are discarded.
    fn with_buffer(mut buffer: Vec<u8>, kind: u8) -> Self {
        buffer.clear();
        buffer.push(kind);
        KeyWriter(buffer)
    }

    pub(super) fn name(mut self, name: &str) -> Self {
        debug_assert!(!name.as_bytes().contains(&0), "a name with a zero byte");
        self.0.extend_from_slice(name.as_bytes());
        self.0.push(0);
        self
    }

    pub(super) fn u32(mut self, number: u32) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    pub(super) fn u64(mut self, number: u64) -> Self {
        self.0.extend_from_slice(&number.to_be_bytes());
        self
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.0
    }
}

/// Parses a key, part by part.
pub(super) struct KeyReader<'a> {
    key: &'a [u8],
    rest: &'a [u8],
}

impl<'a> KeyReader<'a> {
    /// Returns the key's kind, and a reader for the rest.
    pub(super) fn new(key: &'a [u8]) -> Result<(u8, Self)> {
        let (&kind, rest) = key.split_first().ok_or_else(|| bad_key(key))?;
        Ok((kind, KeyReader { key, rest }))
    }

    pub(super) fn name(&mut self) -> Result<String> {
        let end = self.rest.iter().position(|byte| *byte == 0);
        let (name, rest) = end
            .map(|end| (&self.rest[..end], &self.rest[end + 1..]))
            .ok_or_else(|| bad_key(self.key))?;
        self.rest = rest;
        String::from_utf8(name.to_vec()).map_err(|_| bad_key(self.key))
    }

    pub(super) fn u32(&mut self) -> Result<u32> {
        self.number().map(u32::from_be_bytes)
    }

    pub(super) fn u64(&mut self) -> Result<u64> {
        self.number().map(u64::from_be_bytes)
    }

    /// Fails if the key has further parts.
    pub(super) fn finish(self) -> Result<()> {
        match self.rest {
            [] => Ok(()),
            _ => Err(bad_key(self.key)),
        }
    }

    fn number<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (number, rest) = self
            .rest
            .split_first_chunk::<N>()
            .ok_or_else(|| bad_key(self.key))?;
        self.rest = rest;
        Ok(*number)
    }
}

/// The error for a key, or a key and value, that no row can have.
fn bad_key(key: &[u8]) -> Error {
    Error::Encoding {
        what: "a registry row",
        reason: format!("no row has the key {}", key.escape_ascii()),
    }
}

/// A row that belongs to a topic. Borrows its names, since there can be millions of rows.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TopicRow<'a> {
    /// `t topic`: the topic is listed.
    Topic,
    /// `c topic channel`: the channel is listed.
    Channel(&'a str),
    /// `q topic number`: a claim of the topic, and whether it is being released step by step.
    Claim(AttachmentNumber, bool),
    /// `r topic channel number`: a claim of a channel.
    ChannelClaim(&'a str, AttachmentNumber),
    /// `x topic number`: when the producer was tombstoned for the topic.
    Tombstone(ProducerNumber, UnixMillis),
    /// `u topic number` or `v topic channel number`: when the producer released the topic or channel at a present
    /// member while other attachments of it still claim it.
    Released(ProducerNumber, Option<&'a str>, UnixMillis),
}

impl TopicRow<'_> {
    /// Writes the row's key to `key`, replacing its contents.
    fn write_key(self, topic: &str, key: &mut Vec<u8>) {
        let buffer = std::mem::take(key);
        let start_key = |kind| KeyWriter::with_buffer(buffer, kind).name(topic);
        let writer = match self {
            TopicRow::Topic => start_key(b't'),
            TopicRow::Channel(channel) => start_key(b'c').name(channel),
            TopicRow::Claim(number, _) => start_key(b'q').u32(number),
            TopicRow::ChannelClaim(channel, number) => start_key(b'r').name(channel).u32(number),
            TopicRow::Tombstone(number, _) => start_key(b'x').u32(number),
            TopicRow::Released(number, None, _) => start_key(b'u').u32(number),
            TopicRow::Released(number, Some(channel), _) => {
                start_key(b'v').name(channel).u32(number)
            }
        };
        *key = writer.finish();
    }

    /// The [`row_hash`] of this row. Overwrites `scratch`.
    pub(crate) fn hash(self, topic: &str, scratch: &mut Vec<u8>) -> u128 {
        self.write_key(topic, scratch);
        match self {
            TopicRow::Claim(_, true) => row_hash(scratch, &[1]),
            TopicRow::Tombstone(_, at) | TopicRow::Released(_, _, at) => {
                row_hash(scratch, &at.to_be_bytes())
            }
            TopicRow::Topic
            | TopicRow::Channel(_)
            | TopicRow::Claim(_, false)
            | TopicRow::ChannelClaim(..) => row_hash(scratch, &[]),
        }
    }
}

/// Rows up to this length are hashed in one call, which is several times faster than streaming. Nearly all names are
/// far shorter.
const MAX_ONE_SHOT_HASH_BYTES: usize = 192;

/// The contribution of one row to the state hash.
///
/// The 128-bit XXH3 hash of the key's length, the key and the value. The function is fixed and
/// published, so all versions agree on it.
pub fn row_hash(key: &[u8], value: &[u8]) -> u128 {
    let length = (key.len() as u64).to_be_bytes();
    let mut row = [0; MAX_ONE_SHOT_HASH_BYTES];
    let parts = [&length, key, value];
    if let Some(row) = concatenate(&mut row, &parts) {
        return xxhash_rust::xxh3::xxh3_128(row);
    }
    let mut hasher = xxhash_rust::xxh3::Xxh3::new();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.digest128()
}

/// Concatenates the parts in `buffer`; `None` if they do not fit.
fn concatenate<'a>(buffer: &'a mut [u8], parts: &[&[u8]]) -> Option<&'a [u8]> {
    let mut end = 0;
    for part in parts {
        let start = end;
        end += part.len();
        buffer.get_mut(start..end)?.copy_from_slice(part);
    }
    buffer.get(..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Members with different versions compare their hashes.
    #[test]
    fn a_hash_does_not_depend_on_how_it_is_computed() {
        for length in 0..2 * MAX_ONE_SHOT_HASH_BYTES {
            let key: Vec<u8> = (0..length).map(|at| at as u8).collect();
            for value in [&[][..], &[1], &[7; 100]] {
                let mut hasher = xxhash_rust::xxh3::Xxh3::new();
                hasher.update(&(key.len() as u64).to_be_bytes());
                hasher.update(&key);
                hasher.update(value);
                assert_eq!(row_hash(&key, value), hasher.digest128(), "{length}");
            }
        }
    }
}
