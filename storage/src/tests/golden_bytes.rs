//! Compares everything that is stored or sent with the bytes of released versions.
//!
//! If a line fails, this version cannot read existing data, or talk to members of other versions. Undo the
//! change, append a variant instead, or raise a format as CONTRIBUTING.md describes. A new variant needs a
//! new line.

use raftlookupd_test_kit::golden::{GoldenCase, check};

use crate::backup::{BackupOrigin, encode_header};
use crate::encoding::{decode, encode};
use crate::wal::StoredVote;
use crate::wal::hard_state::HardStateFile;
use crate::registry::close::Close;
use crate::registry::db::RegistrationDb;
use crate::registry::event::{BatchResult, Event, MemberBatch, Proposal, Refusal};
use crate::registry::history::{Action, Cause, HistoryEntry, ActionKind};
use crate::registry::rows::{
    AttachmentRow, AwayState, ClockRow, DeletedChannelRow, IdleMarkRow, MemberRow, Pin, ProducerRow, Row, IncarnationStart, TopicRow, row_hash,
};
use crate::registry::values::{PeerInfo, ProducerId, Requester};
use crate::fuzzing::write_snapshot;
use crate::data_dir::Store;

raftlookupd_test_kit::define_golden_helpers!(encode, decode);

fn t() -> String {
    "t".into()
}

fn c() -> String {
    "c".into()
}

fn nsqd() -> ProducerId {
    ProducerId { broadcast_address: "h1".into(), tcp_port: 4150 }
}

fn info() -> PeerInfo {
    PeerInfo {
        hostname: "host".into(),
        http_port: 4151,
        version: "1.3.0".into(),
        topology_zone: "z".into(),
        topology_region: "r".into(),
    }
}

fn client() -> Requester {
    Requester { address: "1:2".into(), token: Some("ops".into()) }
}

#[test]
fn events() {
    check_all_variants::<Event>(&[
        line(Event::Attach { producer: nsqd(), remote_address: "1:2".into(), info: info(), at: 1000 }, b"\x02\x00\x02h1\xfbl \x031:2\x04host\xfbn \x051.3.0\x01z\x01r\xfb\xe8\x03"),
        line(Event::Claim { producer: nsqd(), topic: t(), channel: Some(c()) }, b"\x02\x01\x02h1\xfbl \x01t\x01\x01c"),
        line(Event::Release { producer: nsqd(), topic: t(), channel: None }, b"\x02\x02\x02h1\xfbl \x01t\x00"),
        line(Event::Detach { producer: nsqd(), at: Close::At(1000) }, b"\x02\x03\x02h1\xfbl \xfb\xe8\x03"),
        line(Event::SetActive { producer: nsqd(), active: true }, b"\x02\x04\x02h1\xfbl \x01"),
        line(Event::CreateTopic { topic: t() }, b"\x02\x05\x01t"),
        line(Event::DeleteTopic { topic: t() }, b"\x02\x06\x01t"),
        line(Event::CreateChannel { topic: t(), channel: c() }, b"\x02\x07\x01t\x01c"),
        line(Event::DeleteChannel { topic: t(), channel: c() }, b"\x02\x08\x01t\x01c"),
        line(Event::Tombstone { topic: t(), node: "h1:4151".into(), at: 1000 }, b"\x02\t\x01t\x07h1:4151\xfb\xe8\x03"),
        line(Event::Away { member: 2, last_heard: 900, at: 1000 }, b"\x02\n\x02\xfb\x84\x03\xfb\xe8\x03"),
        line(Event::Expire { producer: nsqd(), ended: Close::At(1000) }, b"\x02\x0b\x02h1\xfbl \xfb\xe8\x03"),
        line(Event::ExpireName { producer: nsqd(), topic: t(), channel: Some(c()), released: 1000 }, b"\x02\x0c\x02h1\xfbl \x01t\x01\x01c\xfb\xe8\x03"),
        line(Event::RemoveMember { member: 2 }, b"\x02\r\x02"),
        line(Event::Sweep, b"\x02\x0e"),
        line(Event::RequestedBy { client: client() }, b"\x02\x0f\x031:2\x01\x03ops"),
        line(Event::ClockTick { at: 1000, max_elapsed_ms: 5, retention_ms: 7 }, b"\x02\x10\xfb\xe8\x03\x05\x07"),
        line(Event::UpdateIdle { names: vec![(t(), Some(c()))] }, b"\x02\x11\x01\x01t\x01\x01c"),
        line(Event::Pin { topic: t(), channel: None, pinned: true }, b"\x02\x12\x01t\x00\x01"),
        line(Event::Vacate { producer: nsqd(), at: Close::At(1000) }, b"\x02\x13\x02h1\xfbl \xfb\xe8\x03"),
        line(Event::AdminAction { change: "add b".into() }, b"\x02\x14\x05add b"),
        line(Event::Declare { set: "s".into(), topic: t(), channel: Some(c()), declared: true }, b"\x02\x15\x01s\x01t\x01\x01c\x01"),
    ]);
}

#[test]
fn closes() {
    let detach = |at| Event::Detach { producer: nsqd(), at };
    check(&[
        line(detach(Close::Withdrawn), b"\x02\x03\x02h1\xfbl \x00"),
        line(detach(Close::Adopted), b"\x02\x03\x02h1\xfbl \x01"),
        line(detach(Close::At(2)), b"\x02\x03\x02h1\xfbl \x02"),
    ]);
    // The stored numbers have the same order as the closes.
    assert!([0, 1, 2].map(Close::from).is_sorted());
}

#[test]
fn proposals() {
    let batch = MemberBatch { member: 1, incarnation: 2, sequence: 3, at: 1000, events: vec![Event::Sweep] };
    check(&[
        line(Proposal { batches: vec![batch], leader_events: vec![Event::Sweep] }, b"\x02\x01\x01\x02\x03\xfb\xe8\x03\x01\x0e\x01\x0e"),
    ]);
}

#[test]
fn results() {
    check_all_variants::<BatchResult>(&[
        line(BatchResult::Applied { refused: vec![(7, Refusal::NotAttached)] }, b"\x02\x00\x01\x07\x01"),
        line(BatchResult::Superseded, b"\x02\x01"),
    ]);
    check_all_variants::<Refusal>(&[
        line(Refusal::ChannelNotFound, b"\x02\x00"),
        line(Refusal::NotAttached, b"\x02\x01"),
        line(Refusal::Releasing, b"\x02\x02"),
    ]);
}

#[test]
fn history() {
    check_all_variants::<Action>(&[
        line(Action::Created, b"\x02\x00"),
        line(Action::Deleted, b"\x02\x01"),
        line(Action::Tombstoned, b"\x02\x02"),
        line(Action::Unregistered, b"\x02\x03"),
        line(Action::Connected, b"\x02\x04"),
        line(Action::Disconnected, b"\x02\x05"),
        line(Action::Inactive, b"\x02\x06"),
        line(Action::Active, b"\x02\x07"),
        line(Action::Joined, b"\x02\x08"),
        line(Action::Restarted, b"\x02\t"),
        line(Action::Away, b"\x02\n"),
        line(Action::Returned, b"\x02\x0b"),
        line(Action::Removed, b"\x02\x0c"),
        line(Action::Expired, b"\x02\r"),
        line(Action::Pinned, b"\x02\x0e"),
        line(Action::Unpinned, b"\x02\x0f"),
        line(Action::Administered, b"\x02\x10"),
        line(Action::Omitted(ActionKind::Request), b"\x02\x11\x00"),
    ]);
    check_all_variants::<Cause>(&[
        line(Cause::Client(Some(client())), b"\x02\x00\x01\x031:2\x01\x03ops"),
        line(Cause::Nsqd(Some("1:2".into())), b"\x02\x01\x01\x031:2"),
        line(Cause::Member, b"\x02\x02"),
        line(Cause::Leader, b"\x02\x03"),
    ]);
}

/// Members compare the sums of these hashes.
#[test]
fn topic_rows() {
    let cases: [(TopicRow<'_>, &[u8], &[u8]); 8] = [
        (TopicRow::Topic, b"tt\x00", b""),
        (TopicRow::Channel("c"), b"ct\x00c\x00", b""),
        (TopicRow::Claim(1, true), b"qt\x00\x00\x00\x00\x01", b"\x01"),
        (TopicRow::Claim(1, false), b"qt\x00\x00\x00\x00\x01", b""),
        (TopicRow::ChannelClaim("c", 1), b"rt\x00c\x00\x00\x00\x00\x01", b""),
        (TopicRow::Tombstone(1, 1000), b"xt\x00\x00\x00\x00\x01", b"\x00\x00\x00\x00\x00\x00\x03\xe8"),
        (TopicRow::Released(1, None, 1000), b"ut\x00\x00\x00\x00\x01", b"\x00\x00\x00\x00\x00\x00\x03\xe8"),
        (TopicRow::Released(1, Some("c"), 1000), b"vt\x00c\x00\x00\x00\x00\x01", b"\x00\x00\x00\x00\x00\x00\x03\xe8"),
    ];
    for (fact, key, value) in cases {
        assert_eq!(fact.hash("t", &mut Vec::new()), row_hash(key, value), "{fact:?}");
    }
}

/// A row, its key, and its value.
fn row(row: Row, key: &'static [u8], value: &'static [u8]) -> [GoldenCase; 2] {
    [GoldenCase(format!("the key of {row:?}"), row.key(), key), GoldenCase(format!("{row:?}"), row.value().unwrap(), value)]
}

#[test]
fn rows() {
    let member = MemberRow {
        incarnation: 2,
        sequence: 3,
        refused: vec![(1, Refusal::NotAttached)],
        away: Some(AwayState { since: 1000, last_heard: 900 }),
        removed: true,
    };
    let attachment = AttachmentRow {
        producer: 1,
        member: 2,
        incarnation: 3,
        remote_address: "1:2".into(),
        info: info(),
        active: true,
        at: 1000,
        is_leaving: false,
    };
    let entry = HistoryEntry {
        at: 1000,
        action: Action::Created,
        topic: Some(t()),
        channel: Some(c()),
        producer: Some(nsqd()),
        member: Some(2),
        cause: Cause::Leader,
        change: Some("add b".into()),
    };
    check([
        row(Row::Member(1, member), b"m\x00\x00\x00\x00\x00\x00\x00\x01", b"\x02\x02\x03\x01\x01\x01\x01\xfb\xe8\x03\xfb\x84\x03\x01"),
        row(Row::IncarnationStart(1, 2, IncarnationStart { at: 1000, last_heard: 900 }), b"s\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x02", b"\x02\xfb\xe8\x03\xfb\x84\x03"),
        row(Row::Producer(1, ProducerRow { id: nsqd(), ended: Some(Close::At(1000)) }), b"p\x00\x00\x00\x01", b"\x02\x02h1\xfbl \x01\xfb\xe8\x03"),
        row(Row::Attachment(1, attachment), b"a\x00\x00\x00\x01", b"\x02\x01\x02\x03\x031:2\x04host\xfbn \x051.3.0\x01z\x01r\x01\xfb\xe8\x03\x00"),
        row(Row::Vacant(1, 1000), b"e\x00\x00\x00\x01", b"\x00\x00\x00\x00\x00\x00\x03\xe8"),
        row(Row::DeletedChannel(t(), c(), DeletedChannelRow { at: 1000, members: vec![1, 2] }), b"dt\x00c\x00", b"\x02\xfb\xe8\x03\x02\x01\x02"),
        row(Row::History(1, entry), b"h\x00\x00\x00\x00\x00\x00\x00\x01", b"\x02\xfb\xe8\x03\x00\x01\x01t\x01\x01c\x01\x02h1\xfbl \x01\x02\x03\x01\x05add b"),
        row(Row::Clock(ClockRow { at: 1000, uptime_ms: 5, retention_ms: 7 }), b"w", b"\x02\xfb\xe8\x03\x05\x07"),
        row(Row::Idle(t(), Some(c()), IdleMarkRow { since: 1000, uptime_ms: 5 }), b"it\x00c\x00", b"\x02\xfb\xe8\x03\x05"),
        row(Row::Pinned(Pin { topic: t(), channel: None, set: None }), b"kt\x00\x00", b""),
        row(Row::Pinned(Pin { topic: t(), channel: Some(c()), set: Some("s".into()) }), b"kt\x00c\x00s\x00", b""),
    ].as_flattened());
    check(&[GoldenCase("the hash of a row".into(), row_hash(b"key", b"value").to_be_bytes().into(), b"\x11{X\xc9\xb33F]t\xb3UT\x89\x95\x9b\x92")]);
}

/// XXH3 has separate code for several ranges of lengths. Above 240 bytes it uses the processor's vector instructions,
/// on blocks of 1024 bytes. The expected sum comes from the reference implementation in C.
#[test]
fn hashes_of_rows_of_every_length() {
    let value: Vec<u8> = (0..=250).cycle().take(2100).collect();
    let hashes = (0..=value.len()).map(|length| row_hash(b"", &value[..length]));
    assert_eq!(hashes.fold(0, u128::wrapping_add), 0x4fbf_1a98_fd32_1759_d1e0_0872_cfb1_4d82);
}

/// A registry with a topic that has every kind of row.
fn registry() -> RegistrationDb {
    let mut db = RegistrationDb::new();
    let claim = |channel| Event::Claim { producer: nsqd(), topic: t(), channel };
    let events = vec![
        Event::Attach { producer: nsqd(), remote_address: "1:2".into(), info: info(), at: 1000 },
        claim(Some(c())),
        Event::Tombstone { topic: t(), node: "h1:4151".into(), at: 1000 },
    ];
    let batch = |member, events| MemberBatch { member, incarnation: 1, sequence: 1, at: 1000, events };
    let batches = vec![batch(1, events.clone()), batch(2, events)];
    db.apply(&Proposal { batches, leader_events: vec![] }).unwrap();
    let released = vec![Event::Release { producer: nsqd(), topic: t(), channel: Some(c()) }];
    let batches = vec![MemberBatch { sequence: 2, ..batch(1, released) }];
    db.apply(&Proposal { batches, leader_events: vec![] }).unwrap();
    db
}

#[test]
fn snapshots_and_backups() {
    let db = registry();
    let topic = db.encode_topic("t").unwrap().unwrap();
    let origin = BackupOrigin {
        cluster: 7,
        member: "a".into(),
        index: 9,
        term: 2,
        state_hash: 8,
        taken_at: 1000,
        stale: true,
    };
    check(&[
        GoldenCase("a topic".into(), topic, b"\x02\x01\x01c\x02\x00\x00\x00\x01\x00\x01\x00\x01\x00\xfb\xe8\x03\x01\x00\x01\x01c\xfb\xe8\x03"),
        GoldenCase("a snapshot".into(), write_snapshot(&db, b"mark"), b"RLOOKUPD\x03\xe0\x99\xf8\xcb$\xd6\xaa5\x1e\x98l\x88\xe7\x84\xa7s\x00\x00\x00\x04markr\x00\x00\x00\tm\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x06\x02\x01\x02\x00\x00\x00r\x00\x00\x00\tm\x00\x00\x00\x00\x00\x00\x00\x02\x00\x00\x00\x06\x02\x01\x01\x00\x00\x00r\x00\x00\x00\x05p\x00\x00\x00\x00\x00\x00\x00\x08\x02\x02h1\xfbl \x00r\x00\x00\x00\x05a\x00\x00\x00\x00\x00\x00\x00\x1f\x02\x00\x01\x01\x031:2\x04host\xfbn \x051.3.0\x01z\x01r\x01\xfb\xe8\x03\x00r\x00\x00\x00\x05a\x00\x00\x00\x01\x00\x00\x00\x1f\x02\x00\x02\x01\x031:2\x04host\xfbn \x051.3.0\x01z\x01r\x01\xfb\xe8\x03\x00t\x00\x00\x00\x01t\x00\x00\x00\x19\x02\x01\x01c\x02\x00\x00\x00\x01\x00\x01\x00\x01\x00\xfb\xe8\x03\x01\x00\x01\x01c\xfb\xe8\x03e\x00\x00\x00\x00\x00\x00\x00\x06[\xf8P\xb3"),
        GoldenCase("the header of a backup".into(), encode_header("0.1.0", &origin, 5).unwrap(), b"RLBACKUP\x01\x050.1.0\x00\x00\x00\x0b\x02\x07\x01a\t\x02\x08\xfb\xe8\x03\x01\x00\x00\x00\x00\x00\x00\x00\x05G\xaa\xb6\xb5"),
    ]);
}

#[test]
fn files() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| {
        let mut bytes = std::fs::read(dir.path().join(name)).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        bytes.truncate(end + 1);
        bytes
    };
    let store = Store::open(dir.path()).unwrap();
    let log = store.log();
    let (synced, waiting) = std::sync::mpsc::channel::<()>();
    let entries = vec![(1, b"one".into()), (2, b"two".into()), (3, b"three".into())];
    log.append(entries, move |_| drop(synced)).unwrap();
    waiting.recv().unwrap_err();
    log.save_committed(b"committed").unwrap();
    log.purge(1, b"point").unwrap();
    log.truncate(3).unwrap();
    store.close().unwrap();
    let hard_state_dir = tempfile::tempdir().unwrap();
    let hard_state = HardStateFile::create(hard_state_dir.path()).unwrap();
    hard_state.set_vote(StoredVote { term: 4, node_id: 2, committed: true }).unwrap();
    hard_state.raise_durable_index(Some(7)).unwrap();
    let mut hard_state = std::fs::read(hard_state_dir.path().join("mark")).unwrap();
    hard_state.truncate(40);
    check(&[
        GoldenCase("the log".into(), file("log/0000000000000001.log"), b"\x00\x00\x00\tf\xe1\x9c\xbb\x01\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x14\xaf\x81D \x06\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x00\x00\x00\x00\x11one\x00\x00\x00\x14X\x9e\xa0\xbe\x06\x00\x00\x00\x00\x00\x00\x00\x02\x00\x00\x00\x00\x00\x00\x00\x11two\x00\x00\x00\x16N\xe3B-\x06\x00\x00\x00\x00\x00\x00\x00\x03\x00\x00\x00\x00\x00\x00\x00\x11three\x00\x00\x00\t\x82\x11>U\x07\x00\x00\x00\x00\x00\x00\x00g\x00\x00\x00\n\x99:\xa0\x97\x05committed\x00\x00\x00\x0e\x11\x88\x01K\x04\x00\x00\x00\x00\x00\x00\x00\x01point\x00\x00\x00\t\x0fA\xdf\xc0\x03\x00\x00\x00\x00\x00\x00\x00\x03"),
        GoldenCase("the format".into(), file("format"), b"\x01X\x98g\xb8\x00\x00\x00\t"),
        GoldenCase("the mark".into(), hard_state, b"\x00\x0c\x00\x00\x00\x00\x00\x00\x00\x03\x01\xdc\xabf\x16\x02\x01\x04\x02\x01\x01\x07\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00\x00"),
    ]);
}

/// Up to format 8, entries had no synced offset.
#[test]
fn a_log_of_format_8_is_read() {
    let dir = tempfile::tempdir().unwrap();
    Store::open(dir.path()).unwrap().close().unwrap();
    let stored = b"\x00\x00\x00\tf\xe1\x9c\xbb\x01\x00\x00\x00\x00\x00\x00\x00\x01\x00\x00\x00\x0c\xa7\x91-1\x02\x00\x00\x00\x00\x00\x00\x00\x01one\x00\x00\x00\x0c\x19B\t\xf1\x02\x00\x00\x00\x00\x00\x00\x00\x02two\x00\x00\x00\x0e\xc6\xbf\xfb4\x02\x00\x00\x00\x00\x00\x00\x00\x03three\x00\x00\x00\n\x98k\xfe\x08\x05committed\x00\x00\x00\x0e\xc3\xc5\x12\xed\x04\x00\x00\x00\x00\x00\x00\x00\x01point\x00\x00\x00\t\xb2\x8cK\xf0\x03\x00\x00\x00\x00\x00\x00\x00\x03";
    std::fs::write(dir.path().join("log/0000000000000001.log"), stored).unwrap();
    let log = Store::open(dir.path()).unwrap().log();
    assert_eq!(log.read(0, 9, 99).unwrap(), [(2, b"two".to_vec())]);
    assert_eq!(log.purge_point().unwrap(), Some((1, b"point".to_vec())));
    assert_eq!(log.committed().unwrap(), Some(b"committed".to_vec()));
}
