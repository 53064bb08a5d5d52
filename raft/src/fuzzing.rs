//! Checks that any bytes from a peer, and any stored value of Raft, are refused or understood.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a check says what it expects

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use raftlookupd_storage::encoding::{decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, join, sink};

use crate::consensus::applied_state::AppliedState;
use crate::consensus::validation::{check_entries, check_snapshot, check_vote};
use crate::peer::frames::FramedStream;
use crate::peer::identity::handshake::{
    HandshakeRequest, HandshakeResponse, PROTOCOL_VERSION, receive, send,
};
use crate::peer::message::{ConnectionClass, Request, Response};
use crate::types::{Entry, LeaderId, LogId};

/// Reads the bytes as a client's, and as a server's.
pub fn peer_connection(mut input: &[u8]) {
    now(async {
        let mut client = input;
        if let Some(introduction) = greeting::<HandshakeRequest>(&mut client).await {
            messages(client, introduction.class, judge).await;
        }
        if greeting::<HandshakeResponse>(&mut input).await.is_some() {
            messages::<Response>(input, ConnectionClass::Bulk, |_| {}).await;
        }
    });
}

/// Decodes a log entry, and the position and membership of a snapshot.
pub fn log_entry(input: &[u8]) {
    if let Ok(entry) = decode::<Entry>("a log entry", input) {
        check_round_trip(&entry);
    }
    if let Ok(mark) = AppliedState::decode(input) {
        check_round_trip(&mark);
    }
}

async fn greeting<T>(stream: &mut (impl AsyncRead + Unpin)) -> Option<T>
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let found = receive::<T>(stream).await.ok()?;
    let mut sent = Vec::new();
    send(&mut sent, PROTOCOL_VERSION, &found).await.unwrap();
    let again = receive::<T>(&mut &sent[..]).await.unwrap();
    assert_eq!(again, found);
    Some(found)
}

/// Reads the messages after the handshake.
async fn messages<T: Serialize + DeserializeOwned>(
    input: &[u8],
    class: ConnectionClass,
    check: fn(&T),
) {
    let mut frames = FramedStream::new(join(input, sink()), class.max_frame_bytes());
    while let Ok((_, message)) = frames.receive::<T>().await {
        check_round_trip(&message);
        check(&message);
    }
}

/// Validates a request from a leader or candidate against this member's log.
fn judge(request: &Request) {
    let applied = Some(LogId::new(LeaderId::new(3, 1), 7));
    let _ = match request {
        Request::AppendEntries(request) => check_vote(&request.vote, 1, 3)
            .and_then(|()| check_entries(request, applied, |_| applied)),
        Request::InstallSnapshot(request) => check_snapshot(&request.meta, &request.vote, applied),
        Request::Vote(request) => check_vote(&request.vote, 1, 3),
        _ => Ok(()),
    };
}

fn check_round_trip<T: Serialize + DeserializeOwned>(value: &T) {
    let written = encode("a value", value).unwrap();
    let read: T = decode("a value", &written).unwrap();
    assert_eq!(encode("a value", &read).unwrap(), written);
}

/// Runs a future that never waits, because its input is complete.
fn now(future: impl Future<Output = ()>) {
    let polled = pin!(future).poll(&mut Context::from_waker(Waker::noop()));
    assert_eq!(polled, Poll::Ready(()));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use openraft::raft::{
        AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, VoteRequest,
        VoteResponse,
    };
    use openraft::{EntryPayload, Membership};
    use raftlookupd_storage::event::{BatchResult, MemberBatch, Proposal, Refusal};
    use raftlookupd_test_kit::seeds;

    use super::*;
    use crate::peer::frames::encode_frame;
    use crate::peer::identity::boot_history::{AckWatermark, PeerRecord};
    use crate::peer::identity::handshake::Recipient;
    use crate::peer::message::{
        Hello, HelloResponse, JoinRequest, KeepAliveResponse, ReadIndexRequest, ReadIndexResponse,
        RemoteError, SubmitBatchRequest,
    };
    use crate::tests::fixtures::{create_topic, local_identity, node};
    use crate::types::{SnapshotMeta, StoredMembership, Vote};

    #[test]
    fn seeds() {
        let connections = [
            connection(
                PROTOCOL_VERSION,
                introduction(ConnectionClass::Bulk),
                &bulk_requests(),
            ),
            connection(
                PROTOCOL_VERSION,
                introduction(ConnectionClass::Small),
                &small_requests(),
            ),
            connection(PROTOCOL_VERSION, welcome(), &responses()),
        ];
        seeds::run("peer_connection", peer_connection, &connections);
        let mark = AppliedState {
            last_applied: Some(id(7)),
            membership: membership(),
        };
        let mut values = vec![mark.encode().unwrap()];
        values.extend(entries().map(|entry| encode("a log entry", &entry).unwrap()));
        seeds::run("log_entry", log_entry, &values);
    }

    /// The bytes that one end of a connection sends.
    fn connection<G: Serialize, T: Serialize>(format: u8, greeting: G, messages: &[T]) -> Vec<u8> {
        let mut sent = Vec::new();
        now(async { send(&mut sent, format, &greeting).await.unwrap() });
        for message in messages {
            sent.extend(encode_frame(message, usize::MAX).unwrap());
        }
        sent
    }

    fn introduction(class: ConnectionClass) -> HandshakeRequest {
        HandshakeRequest {
            from: local_identity(1).identity(),
            to: Some(Recipient {
                id: 2,
                instance: 20,
            }),
            class,
            peer_record: Some(PeerRecord {
                id: 2,
                boot_id: 5,
                watermark: AckWatermark {
                    term: 3,
                    candidate: 1,
                    next_index: 8,
                },
                incarnation: 1,
            }),
        }
    }

    fn welcome() -> HandshakeResponse {
        HandshakeResponse {
            from: local_identity(2).identity(),
            refusal: None,
            peer_record: None,
        }
    }

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId::new(3, 1), index)
    }

    fn membership() -> StoredMembership {
        let nodes = BTreeMap::from([1, 2, 3].map(|id| (id, node(id))));
        let membership = Membership::new(vec![[1, 2].into()], nodes);
        StoredMembership::new(Some(id(1)), membership)
    }

    fn batch() -> MemberBatch {
        MemberBatch {
            member: 1,
            incarnation: 1,
            sequence: 1,
            at: 1,
            events: vec![create_topic("t")],
        }
    }

    fn entries() -> [Entry; 3] {
        let proposal = Proposal {
            batches: vec![batch()],
            leader_events: vec![create_topic("u")],
        };
        [
            (8, EntryPayload::Blank),
            (9, EntryPayload::Normal(proposal.into())),
            (
                10,
                EntryPayload::Membership(membership().membership().clone()),
            ),
        ]
        .map(|(index, payload)| Entry {
            log_id: id(index),
            payload,
        })
    }

    fn bulk_requests() -> [Request; 3] {
        let vote = Vote::new_committed(3, 1);
        let meta = SnapshotMeta {
            last_log_id: Some(id(7)),
            last_membership: membership(),
            snapshot_id: "7".into(),
        };
        [
            Request::AppendEntries(AppendEntriesRequest {
                vote,
                prev_log_id: Some(id(7)),
                entries: entries().into(),
                leader_commit: Some(id(7)),
            }),
            Request::SubmitBatch(SubmitBatchRequest {
                batch: batch(),
                waited: Duration::ZERO,
            }),
            Request::InstallSnapshot(InstallSnapshotRequest {
                vote,
                meta,
                offset: 0,
                data: b"snapshot".to_vec(),
                done: true,
            }),
        ]
    }

    fn hello() -> Hello {
        Hello {
            name: "m1".into(),
            instance: 10,
            initial_cluster: vec![("m1".into(), "h1:4162".into())],
        }
    }

    fn small_requests() -> [Request; 4] {
        let leader = LeaderId::new(3, 1);
        [
            Request::Vote(VoteRequest::new(Vote::new(4, 1), Some(id(7)))),
            Request::ReadIndex(ReadIndexRequest { leader }),
            Request::Hello(hello()),
            Request::Join(JoinRequest { node: node(4) }),
        ]
    }

    fn responses() -> [Response; 7] {
        let refused = vec![(0, Refusal::NotAttached)];
        [
            Response::AppendEntries(Ok(AppendEntriesResponse::PartialSuccess(Some(id(7))))),
            Response::SubmitBatch(BatchResult::Applied { refused }),
            Response::Vote(Ok(VoteResponse::new(Vote::new(4, 1), Some(id(7)), true))),
            Response::ReadIndex(Some(ReadIndexResponse { index: 7, time: 1 })),
            Response::KeepAlive(KeepAliveResponse {
                time: 1,
                index: 7,
                quorum_age: Duration::from_millis(5),
            }),
            Response::Hello(HelloResponse {
                identity: hello(),
                cluster_id: Some(7),
                is_loaded: true,
                cluster: None,
            }),
            Response::Error(RemoteError::Rejected("no".into())),
        ]
    }
}
