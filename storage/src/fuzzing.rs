//! Checks that any bytes on disk, in a backup or in a committed entry are refused or understood.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a check says what it expects

use std::collections::BTreeSet;
use std::path::Path;

use crate::backup::{BackupReader, encode_header};
use crate::encoding::{decode, encode};
use crate::error::Result;
use crate::registry::db::RegistrationDb;
use crate::registry::event::Proposal;
use crate::registry::rows::Row;
use crate::snapshot::format::{self, DecodedSnapshot, SnapshotWriter};
pub use crate::wal::fuzzing::log_segment;
use crate::wal::hard_state::HardState;

/// Decodes a row of the registry, and the hard state. The first byte is the length of the row's key.
pub fn stored_value(input: &[u8]) {
    if let Ok(mark) = decode::<HardState>("a mark", input) {
        let again = encode("a mark", &mark).unwrap();
        assert_eq!(decode::<HardState>("a mark", &again).unwrap(), mark);
    }
    let row = input.split_first();
    let Some((key, value)) = row.and_then(|(key, row)| row.split_at_checked((*key).into())) else {
        return;
    };
    if let Ok(row) = Row::decode(key, value) {
        assert_eq!(row.key(), key);
        assert_eq!(Row::decode(key, &row.value().unwrap()).unwrap(), row);
    }
}

/// Applies log entries. The resulting registry must survive a snapshot.
pub fn proposals(input: &[u8]) {
    let Ok(proposals) = decode::<Vec<Proposal>>("proposals", input) else {
        return;
    };
    if format!("{proposals:?}").contains(r"\0") {
        // Members check the names that their clients send.
        return;
    }
    let mut db = RegistrationDb::new();
    for mut proposal in proposals {
        number_batches(&db, &mut proposal);
        db.apply(&proposal).unwrap();
    }
    let written = write_snapshot(&db, b"mark");
    let restored = read_snapshot(&written).unwrap().db;
    assert_eq!(restored.totals(), db.totals());
    assert!(write_snapshot(&restored, b"mark") == written);
}

/// Numbers the batches as their members do, and keeps at most one batch per member.
fn number_batches(db: &RegistrationDb, proposal: &mut Proposal) {
    let mut members = BTreeSet::new();
    proposal
        .batches
        .retain(|batch| members.insert(batch.member));
    for batch in &mut proposal.batches {
        let (incarnation, sequence) = db
            .member(batch.member)
            .map_or((0, 0), |last| (last.incarnation, last.sequence));
        batch.sequence = if batch.incarnation > incarnation {
            1
        } else {
            sequence + 1
        };
        batch.incarnation = batch.incarnation.max(incarnation);
    }
}

/// Reads a snapshot file, or one that another member sends.
pub fn snapshot(input: &[u8]) {
    if let Ok(DecodedSnapshot { db, applied_state }) = read_snapshot(input) {
        let again = write_snapshot(&db, &applied_state);
        assert_eq!(read_snapshot(&again).unwrap().applied_state, applied_state);
    }
    if let Some(corrected) = with_trailer(input) {
        // The state hash is still wrong, but it is checked last.
        let _ = read_snapshot(&corrected);
    }
}

fn read_snapshot(bytes: &[u8]) -> Result<DecodedSnapshot> {
    let (length, path) = (bytes.len() as u64, Path::new("snapshot"));
    let decoded = format::read(bytes, length, path);
    if decoded.is_ok() {
        format::verify(bytes, length, path).expect("a snapshot that can be read is intact");
    }
    decoded
}

pub(crate) fn write_snapshot(db: &RegistrationDb, mark: &[u8]) -> Vec<u8> {
    let path = Path::new("snapshot");
    let mut writer = SnapshotWriter::begin(Vec::new(), path, db.state_hash(), mark).unwrap();
    for row in db.rows() {
        writer.write_row(&row.key(), &row.value().unwrap()).unwrap();
    }
    for topic in db.topics() {
        let packed = db.encode_topic(topic).unwrap().unwrap();
        writer.write_topic(topic, &packed).unwrap();
    }
    writer.finish().unwrap().0
}

/// Replaces what follows the records with the right count and checksum, which no random change would
/// hit.
fn with_trailer(snapshot: &[u8]) -> Option<Vec<u8>> {
    let after_value = |at: usize| {
        let length = snapshot.get(at..)?.first_chunk::<4>()?;
        Some(at + 4 + u32::from_be_bytes(*length) as usize)
    };
    // After magic, version, state hash and applied state.
    let mut at = after_value(8 + 1 + 16)?;
    let mut count: u64 = 0;
    while *snapshot.get(at)? != b'e' {
        at = after_value(after_value(at + 1)?)?;
        count += 1;
    }
    Some(with_checksum(&[&snapshot[..=at], &count.to_be_bytes()]))
}

/// Reads a backup.
pub fn backup(input: &[u8]) {
    let corrected = with_header_checksum(input).unwrap_or_else(|| input.into());
    let open = || BackupReader::open(&corrected[..], Path::new("backup"));
    let Ok(backup) = open() else {
        return;
    };
    if let Ok(again) = encode_header(backup.software_version(), backup.origin(), 0) {
        let again = BackupReader::open(&again[..], Path::new("backup")).unwrap();
        assert_eq!(again.origin(), backup.origin());
    }
    let length = backup.total_bytes();
    if backup.load().is_ok() {
        assert_eq!(length, corrected.len() as u64);
        open()
            .and_then(BackupReader::verify)
            .expect("a backup that can be loaded is intact");
    }
}

fn with_header_checksum(backup: &[u8]) -> Option<Vec<u8>> {
    // After magic, version and software.
    let origin = 10 + usize::from(*backup.get(9)?);
    let length = backup.get(origin..)?.first_chunk::<4>()?;
    let end = origin + 4 + u32::from_be_bytes(*length) as usize + 8;
    let header = with_checksum(&[backup.get(..end)?]);
    Some([&header, backup.get(end + 4..)?].concat())
}

fn with_checksum(parts: &[&[u8]]) -> Vec<u8> {
    let bytes = parts.concat();
    let checksum = crc32fast::hash(&bytes).to_be_bytes();
    [&bytes[..], &checksum].concat()
}

#[cfg(test)]
mod tests {
    use raftlookupd_test_kit::seeds;

    use super::*;
    use crate::backup::BackupOrigin;
    use crate::registry::event::{Event, MemberBatch};
    use crate::registry::values::{PeerInfo, ProducerId, Requester};
    use crate::wal::hard_state::StoredVote;

    #[test]
    fn seeds() {
        let log = log();
        let mut db = RegistrationDb::new();
        let (mut values, mut snapshots, mut backups) = (vec![mark()], Vec::new(), Vec::new());
        for proposal in &log {
            db.apply(proposal).unwrap();
            for row in db.rows() {
                let key = row.key();
                let length = u8::try_from(key.len()).unwrap();
                values.push([&[length], &key[..], &row.value().unwrap()].concat());
            }
            let snapshot = write_snapshot(&db, b"mark");
            backups.push([backup_header(&db, &snapshot), snapshot.clone()].concat());
            snapshots.push(snapshot);
        }
        seeds::run("stored_value", stored_value, &values);
        seeds::run(
            "proposals",
            proposals,
            &[encode("proposals", &log).unwrap()],
        );
        seeds::run("snapshot", snapshot, &snapshots);
        seeds::run("backup", backup, &backups);
        let segment = [0, 1, 0, 2, 3, 1, 0, 3, 1, 3, 0, 3, 2, 1, 0, 4];
        let damaged = [0, 1, 0, 2, 4, 0, 0, 3, 0, 4, 5, 0];
        seeds::run(
            "log_segment",
            log_segment,
            &[segment.into(), damaged.into()],
        );
    }

    fn mark() -> Vec<u8> {
        let vote = StoredVote {
            term: 3,
            node_id: 1,
            committed: true,
        };
        let mark = HardState {
            vote: Some(vote),
            durable_index: Some(9),
        };
        encode("a mark", &mark).unwrap()
    }

    fn backup_header(db: &RegistrationDb, snapshot: &[u8]) -> Vec<u8> {
        let origin = BackupOrigin {
            cluster: 7,
            member: "a".into(),
            index: 9,
            term: 1,
            state_hash: db.state_hash(),
            taken_at: 1_800_000_000_000,
            stale: false,
        };
        encode_header("0.1.0", &origin, snapshot.len() as u64).unwrap()
    }

    /// Log entries with every kind of event.
    fn log() -> Vec<Proposal> {
        let producer = || ProducerId {
            broadcast_address: "h1".into(),
            tcp_port: 4150,
        };
        let topic = || "t".to_string();
        let claim = |channel: Option<&str>| Event::Claim {
            producer: producer(),
            topic: topic(),
            channel: channel.map(Into::into),
        };
        let attach = || Event::Attach {
            producer: producer(),
            remote_address: "10.0.0.1:5".into(),
            info: PeerInfo {
                http_port: 4151,
                ..PeerInfo::default()
            },
            at: 1,
        };
        let time = |at| Event::ClockTick {
            at,
            max_elapsed_ms: 1000,
            retention_ms: 5000,
        };
        let client = Requester {
            address: "10.0.0.2:6".into(),
            token: Some("ops".into()),
        };
        let release = Event::Release {
            producer: producer(),
            topic: topic(),
            channel: Some("c".into()),
        };
        let release_expired = Event::ExpireName {
            producer: producer(),
            topic: topic(),
            channel: None,
            released: 5,
        };
        let requests = vec![
            Event::RequestedBy { client },
            Event::CreateTopic { topic: "u".into() },
            Event::CreateChannel {
                topic: topic(),
                channel: "d".into(),
            },
            Event::DeleteChannel {
                topic: topic(),
                channel: "d".into(),
            },
            Event::Tombstone {
                topic: topic(),
                node: "h1:4151".into(),
                at: 2,
            },
            Event::Pin {
                topic: topic(),
                channel: Some("c".into()),
                pinned: true,
            },
            Event::Declare {
                set: "s".into(),
                topic: topic(),
                channel: Some("c".into()),
                declared: true,
            },
            release,
            Event::SetActive {
                producer: producer(),
                active: false,
            },
            Event::AdminAction {
                change: "cluster add b".into(),
            },
        ];
        let own = vec![
            Event::UpdateIdle {
                names: vec![("u".into(), None)],
            },
            Event::Away {
                member: 2,
                last_heard: 3,
                at: 4,
            },
            Event::Expire {
                producer: producer(),
                ended: 5.into(),
            },
            release_expired,
            Event::Sweep,
            Event::RemoveMember { member: 3 },
            time(10),
        ];
        let ends = vec![
            Event::DeleteTopic { topic: "u".into() },
            Event::Vacate {
                producer: producer(),
                at: 6.into(),
            },
        ];
        let detach = Event::Detach {
            producer: producer(),
            at: 7.into(),
        };
        vec![
            Proposal {
                batches: vec![
                    batch(1, 1, vec![attach(), claim(Some("c")), claim(Some("d"))]),
                    batch(2, 1, vec![attach(), claim(Some("c")), claim(None)]),
                ],
                leader_events: vec![time(1)],
            },
            Proposal {
                batches: vec![batch(1, 2, requests)],
                leader_events: own,
            },
            Proposal {
                batches: vec![batch(1, 3, ends), batch(2, 2, vec![detach])],
                leader_events: vec![time(20)],
            },
        ]
    }

    fn batch(member: u64, sequence: u64, events: Vec<Event>) -> MemberBatch {
        MemberBatch {
            member,
            incarnation: 1,
            sequence,
            at: 5,
            events,
        }
    }
}
