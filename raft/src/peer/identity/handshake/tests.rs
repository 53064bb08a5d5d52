//! Tests the admission rules, and the encoding of the handshake.

use std::time::Duration;

use raftlookupd_storage::encoding::encode;
use tokio::time::sleep;

use super::*;
use crate::peer::connection::DialError;
use crate::peer::identity::boot_history::AckWatermark;
use crate::peer::identity::handshake::wire::PRELUDE_BYTES;
use crate::peer::identity::rollback::Evidence;
use crate::tests::fixtures::{guest_request, run};
use crate::types::LeaderId;

fn member(name: &str, instance: u128, cluster: u128, id: MemberId) -> LocalIdentity {
    let me = LocalIdentity::new(name, instance).unwrap();
    me.set_cluster_node_id(ClusterNodeId { cluster, id });
    me
}

#[test]
fn a_duplicate_at_another_members_address_cannot_fence_this_process() {
    let me = member("c", 30, 7, 3);
    me.set_addresses(vec!["host3:4162".into()]);
    let copy = member("c", 30, 7, 3).identity();
    assert!(me.can_be_fenced_by(&copy, "host3:4162"));
    assert!(!me.can_be_fenced_by(&copy, "host1:4162"));
    let peer = member("a", 10, 7, 1).identity();
    assert!(me.can_be_fenced_by(&peer, "host1:4162"));
}

#[test]
fn connections_are_admitted_or_refused() {
    use ConnectionRefusal::*;
    let (a, b) = (member("a", 10, 7, 1), member("b", 20, 7, 2));
    let admit = |server: &LocalIdentity, client: &LocalIdentity, to: Option<(MemberId, u128)>| {
        let mut request = guest_request(client);
        request.to = to.map(|(id, instance)| Recipient { id, instance });
        server.admit(&request, |id| (id == 1).then_some(10))
    };
    for (client, id, is_known) in [(&a, 1, true), (&member("d", 40, 7, 4), 4, false)] {
        let boot_id = client.identity().boot_id;
        let expected = RemoteCaller::Member {
            id,
            name: client.identity().name.into(),
            boot_id,
            is_known,
        };
        assert_eq!(admit(&b, client, Some((2, 20))), Ok(expected));
    }
    let without_cluster = |name, instance| LocalIdentity::new(name, instance).unwrap();
    for (server, client, to, refusal) in [
        (&b, &a, (3, 20), WrongMember { id: 2 }),
        (&b, &a, (2, 21), WrongInstance),
        (&b, &member("a", 10, 8, 1), (2, 20), ForeignCluster),
        (&b, &without_cluster("a", 10), (2, 20), ForeignCluster),
        (
            &b,
            &member("a", 11, 7, 1),
            (2, 20),
            UnknownInstance { id: 1 },
        ),
        // Its instance may be recorded any moment.
        (&without_cluster("b", 20), &a, (2, 20), NoCluster),
    ] {
        assert_eq!(admit(server, client, Some(to)), Err(refusal));
        // Every process may ask for an identity.
        assert_eq!(admit(server, client, None), Ok(RemoteCaller::Guest));
    }
}

#[test]
fn a_duplicate_node_takes_precedence_over_a_rollback() {
    let me = member("a", 10, 7, 1);
    let forgotten = |by: &str| FenceReason::RolledBack {
        reported_by: by.into(),
    };
    let copy = FenceReason::DuplicateNode {
        reported_by: "b".into(),
        address: "a:1".into(),
    };
    for (fence_reason, expected) in [
        (forgotten("b"), forgotten("b")),
        (forgotten("c"), forgotten("b")),
        (copy.clone(), copy.clone()),
        (forgotten("c"), copy),
    ] {
        me.fence(fence_reason);
        assert_eq!(*me.fence_reason().borrow(), Some(expected));
    }
}

#[test]
fn a_later_leader_does_not_make_up_for_what_a_process_has_forgotten() {
    let me = member("b", 20, 7, 2);
    let record = |term, next_index| PeerRecord {
        id: 2,
        boot_id: me.identity().boot_id,
        watermark: AckWatermark::new(LeaderId::new(term, 1), next_index),
        incarnation: 0,
    };
    me.rollback.raise_watermark(record(3, 10).watermark);
    assert!(me.covers_peer_record(&record(3, 10)) && !me.covers_peer_record(&record(3, 11)));
    me.rollback.record_uncovered(&record(3, 11));
    me.rollback.raise_watermark(record(4, 20).watermark);
    assert!(me.covers_peer_record(&record(4, 20)) && !me.covers_peer_record(&record(3, 11)));
}

#[test]
fn a_rolled_back_process_is_refused() {
    let (a, b) = (member("a", 10, 7, 1), member("b", 20, 7, 2));
    let known = |id, boot_id, incarnation| PeerRecord {
        id,
        boot_id,
        watermark: AckWatermark::default(),
        incarnation,
    };
    let boot_id = b.identity().boot_id;
    b.rollback.raise_incarnation(3);
    let foreign = member("a", 10, 8, 1);
    let refused = Err(ConnectionRefusal::ReceiverRolledBack);
    for (client, record, expected) in [
        (&a, known(2, boot_id, 3), Ok(RemoteCaller::Guest)),
        (&a, known(2, boot_id, 4), refused.clone()),
        (&a, known(2, boot_id ^ 1, 3), refused),
        // It refers to another member.
        (&a, known(3, boot_id ^ 1, 3), Ok(RemoteCaller::Guest)),
        (&foreign, known(2, boot_id ^ 1, 3), Ok(RemoteCaller::Guest)),
    ] {
        let mut request = guest_request(client);
        request.peer_record = Some(record);
        assert_eq!(b.admit(&request, |_| None), expected, "{record:?}");
    }
}

#[test]
fn a_member_abstains_until_30_seconds_after_the_last_call_of_a_witness() {
    run(async {
        let me = member("a", 10, 7, 1);
        assert!(me.rollback.may_vote_for(None));
        for _ in 0..2 {
            me.rollback.record_witness(2, "b", Evidence::Record);
            // A peer whose record is from before an earlier restore does not cancel that.
            me.rollback
                .record_witness(3, "c", Evidence::RecordAfterFork);
            sleep(Duration::from_secs(29)).await;
            assert!(!me.rollback.may_vote_for(None));
        }
        me.rollback
            .record_witness(3, "c", Evidence::RecordAfterFork);
        sleep(Duration::from_secs(2)).await;
        assert!(me.rollback.may_vote_for(None));

        (0..1_000).for_each(|id| me.rollback.record_witness(id, "stranger", Evidence::Record));
        assert!(me.rollback.recent_witnesses().len() < 100);
    });
}

#[test]
fn the_longest_name_fits_into_a_handshake() {
    assert!(LocalIdentity::new(&"n".repeat(MAX_NAME_BYTES + 1), 1).is_err());
    let name = "n".repeat(MAX_NAME_BYTES);
    let me = member(&name, u128::MAX, u128::MAX, u64::MAX);
    let to = Recipient {
        id: u64::MAX,
        instance: u128::MAX,
    };
    let known = PeerRecord {
        id: u64::MAX,
        boot_id: u64::MAX,
        watermark: AckWatermark::new(LeaderId::new(u64::MAX, u64::MAX), u64::MAX),
        incarnation: u64::MAX,
    };
    let encoded = HandshakeRequest {
        peer_record: Some(known),
        to: Some(to),
        ..guest_request(&me)
    };
    let encoded = encode("a handshake", &encoded).unwrap();
    assert!(PRELUDE_BYTES + encoded.len() < MAX_HANDSHAKE_BYTES);

    let refused = ConnectionRefusal::DialBackFailed {
        id: u64::MAX,
        address: "ä".repeat(500),
        reason: "€".repeat(500),
    };
    let encoded = HandshakeResponse {
        from: me.identity(),
        refusal: Some(refused.truncated()),
        peer_record: Some(known),
    };
    let encoded = encode("a handshake", &encoded).unwrap();
    assert!(PRELUDE_BYTES + encoded.len() < MAX_HANDSHAKE_BYTES);
}

#[test]
fn a_dial_back_that_the_allowlist_has_refused_does_not_blame_the_address() {
    let describe = |reason: String| {
        let address = "host1:4162".into();
        ConnectionRefusal::DialBackFailed {
            id: 1,
            address,
            reason,
        }
        .truncated()
        .to_string()
    };
    // The advice depends on the text of this error, of which only the beginning crosses the wire.
    let source_ip = IpAddr::from([0xfd12; 8]);
    let error = DialError::Rejected {
        peer: "n".repeat(63),
        refusal: ConnectionRefusal::NotAllowed { source_ip },
    };
    let refused = describe(error.to_string());
    assert!(refused.contains(&source_ip.to_string()) && refused.contains("--peer-allow"));
    assert!(!refused.contains("--peer-broadcast-address"), "{refused}");
    assert!(describe("timed out".into()).ends_with("correct its --peer-broadcast-address"));
}

/// The message received from these bytes, and the number of bytes read.
async fn receive_from(bytes: &[u8]) -> (Result<HandshakeRequest, HandshakeError>, usize) {
    let mut stream = bytes;
    let received = receive(&mut stream).await;
    (received, bytes.len() - stream.len())
}

#[tokio::test]
async fn a_client_with_an_older_protocol_is_told_how_to_upgrade() {
    for version in 5..PROTOCOL_VERSION {
        let mut sent = Vec::new();
        let message = guest_request(&member("a", 10, 7, 1));
        send(&mut sent, version, &message).await.unwrap();
        let error = receive_from(&sent).await.0.unwrap_err().to_string();
        assert!(
            error.contains("one release at a time"),
            "{version}: {error}"
        );
    }
}

#[tokio::test]
async fn received_messages_are_bounded() {
    let mut sent = Vec::new();
    let message = guest_request(&member("a", 10, 7, 1));
    send(&mut sent, PROTOCOL_VERSION, &message).await.unwrap();
    let length = sent.len();
    sent.extend([0; 10_000]);
    let (received, read) = receive_from(&sent).await;
    assert_eq!((received.unwrap(), read), (message, length));

    let other = [b"RLKP\xff", &[0; 10_000][..]].concat();
    let (received, read) = receive_from(&other).await;
    assert!(matches!(
        received,
        Err(HandshakeError::UnsupportedVersion(255))
    ));
    assert_eq!(read, PRELUDE_BYTES);
    let long = [b"RLKP\x0a\xff\xff", &[0; 100_000][..]].concat();
    let (received, read) = receive_from(&long).await;
    assert!(matches!(received, Err(HandshakeError::Malformed(_))));
    assert_eq!(read, PRELUDE_BYTES);
    let garbage = [b"RLKP\x0a\x00\x09", &[9; 9][..]].concat();
    let (received, _) = receive_from(&garbage).await;
    assert!(matches!(received, Err(HandshakeError::Malformed(_))));
    let (received, _) = receive_from(b"POST /raft/vote HTTP/1.1\r\n").await;
    assert!(matches!(received, Err(HandshakeError::UnknownProtocol)));
    let (received, _) = receive_from(b"RLKP\x0a\x00\x09 ").await;
    assert!(matches!(received, Err(HandshakeError::Io(_))));
}
