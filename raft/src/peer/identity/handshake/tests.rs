//! Tests the admission rules, and the encoding of the handshake.

use raftlookupd_storage::encoding::encode;

use super::*;
use crate::peer::identity::boot_history::AckWatermark;
use crate::peer::identity::handshake::wire::PRELUDE_BYTES;

fn handshake_request(from: &LocalIdentity, to: Option<Recipient>) -> HandshakeRequest {
    HandshakeRequest {
        from: from.identity(),
        to,
        class: ConnectionClass::Small,
        peer_record: None,
    }
}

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
    let b = member("b", 20, 7, 2);
    let me = Some(Recipient {
        id: 2,
        instance: 20,
    });
    let a = member("a", 10, 7, 1);
    let known = |id| (id == 1).then_some(10);
    let admit = |from: &LocalIdentity, to| b.admit(&handshake_request(from, to), known);
    let sender = |of: &LocalIdentity, id, known| {
        let boot_id = of.identity().boot_id;
        Ok(RemoteCaller::Member {
            id,
            boot_id,
            is_known: known,
        })
    };
    assert_eq!(admit(&a, me), sender(&a, 1, true));
    let d = member("d", 40, 7, 4);
    assert_eq!(admit(&d, me), sender(&d, 4, false));
    assert_eq!(admit(&a, None), Ok(RemoteCaller::Guest));

    let other_id = Some(Recipient {
        id: 3,
        instance: 20,
    });
    assert_eq!(
        admit(&a, other_id),
        Err(ConnectionRefusal::WrongMember { id: 2 })
    );
    let other_path = Some(Recipient {
        id: 2,
        instance: 21,
    });
    assert_eq!(admit(&a, other_path), Err(ConnectionRefusal::WrongInstance));
    let foreign = Err(ConnectionRefusal::ForeignCluster);
    assert_eq!(admit(&member("a", 10, 8, 1), me), foreign);
    assert_eq!(admit(&LocalIdentity::new("a", 10).unwrap(), me), foreign);
    let copied = Err(ConnectionRefusal::UnknownInstance { id: 1 });
    assert_eq!(admit(&member("a", 11, 7, 1), me), copied);
    // Its instance may be recorded any moment, and every process may ask for an identity.
    let fresh = LocalIdentity::new("b", 20).unwrap();
    let refused = fresh.admit(&handshake_request(&a, me), known);
    assert_eq!(refused, Err(ConnectionRefusal::NoCluster));
    let as_guest = fresh.admit(&handshake_request(&a, None), known);
    assert_eq!(as_guest, Ok(RemoteCaller::Guest));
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
        watermark: AckWatermark {
            term,
            candidate: 1,
            next_index,
        },
        incarnation: 0,
    };
    me.raise_watermark(record(3, 10).watermark);
    assert!(me.covers_peer_record(&record(3, 10)) && !me.covers_peer_record(&record(3, 11)));
    me.record_uncovered(&record(3, 11));
    me.raise_watermark(record(4, 20).watermark);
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
    b.raise_incarnation(3);
    for (known, admitted) in [
        (known(2, boot_id, 3), Ok(RemoteCaller::Guest)),
        (
            known(2, boot_id, 4),
            Err(ConnectionRefusal::ReceiverRolledBack),
        ),
        (
            known(2, boot_id ^ 1, 3),
            Err(ConnectionRefusal::ReceiverRolledBack),
        ),
        // It refers to another member.
        (known(3, boot_id ^ 1, 3), Ok(RemoteCaller::Guest)),
    ] {
        let handshake_request = HandshakeRequest {
            peer_record: Some(known),
            ..handshake_request(&a, None)
        };
        assert_eq!(b.admit(&handshake_request, |_| None), admitted, "{known:?}");
    }
    let foreign = HandshakeRequest {
        peer_record: Some(known(2, boot_id ^ 1, 3)),
        ..handshake_request(&member("a", 10, 8, 1), None)
    };
    assert_eq!(b.admit(&foreign, |_| None), Ok(RemoteCaller::Guest));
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
        watermark: AckWatermark {
            term: u64::MAX,
            candidate: u64::MAX,
            next_index: u64::MAX,
        },
        incarnation: u64::MAX,
    };
    let encoded = HandshakeRequest {
        peer_record: Some(known),
        ..handshake_request(&me, Some(to))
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

/// The message received from these bytes, and the number of bytes read.
async fn receive_from(
    bytes: &[u8],
) -> (std::result::Result<HandshakeRequest, HandshakeError>, usize) {
    let mut stream = bytes;
    let received = receive(&mut stream).await;
    let received = received.map(|(_, received)| received);
    (received, bytes.len() - stream.len())
}

#[tokio::test]
async fn a_peer_from_before_the_previous_release_is_told_how_to_upgrade() {
    for version in 5..MIN_PROTOCOL_VERSION {
        let mut sent = Vec::new();
        let message = handshake_request(&member("a", 10, 7, 1), None);
        send(&mut sent, version, &message).await.unwrap();
        let error = receive_from(&sent).await.0.unwrap_err().to_string();
        assert!(
            error.contains("one release at a time"),
            "{version}: {error}"
        );
    }
}

#[tokio::test]
async fn the_previous_release_is_understood_when_it_asks_for_a_secret() {
    let sent = b"RLKP\x05\x00\x27\x02\x1ea member with a cluster secret\x00\x00\x00\x00\x01\n\x00";
    let error = receive::<HandshakeResponse>(&mut &sent[..])
        .await
        .unwrap_err();
    assert!(matches!(error, HandshakeError::SecretOnOneSide), "{error}");
}

#[tokio::test]
async fn received_messages_are_bounded() {
    let mut sent = Vec::new();
    let message = handshake_request(&member("a", 10, 7, 1), None);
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
    let long = [b"RLKP\x09\xff\xff", &[0; 100_000][..]].concat();
    let (received, read) = receive_from(&long).await;
    assert!(matches!(received, Err(HandshakeError::Malformed(_))));
    assert_eq!(read, PRELUDE_BYTES);
    let garbage = [b"RLKP\x09\x00\x09", &[9; 9][..]].concat();
    let (received, _) = receive_from(&garbage).await;
    assert!(matches!(received, Err(HandshakeError::Malformed(_))));
    let (received, _) = receive_from(b"POST /raft/vote HTTP/1.1\r\n").await;
    assert!(matches!(received, Err(HandshakeError::UnknownProtocol)));
    let (received, _) = receive_from(b"RLKP\x09\x00\x09 ").await;
    assert!(matches!(received, Err(HandshakeError::Io(_))));
}
