//! Tests the admission rules, and the encoding of the handshake.

use raftlookupd_storage::encoding::encode;

use super::*;
use crate::peer::identity::handshake::wire::PRELUDE;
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
async fn receive_from(bytes: &[u8]) -> (std::result::Result<Introduction, HandshakeError>, usize) {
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
    let sent = b"RLKP\x05\x00\x27\x02\x1ea member with a cluster secret\x00\x00\x00\x00\x01\n\x00";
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
