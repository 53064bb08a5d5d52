//! Tests the proof between ends with the same, another, and no secret.

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

use super::*;
use crate::peer::identity::handshake::{FORMAT, Introduction, Me};
use crate::peer::message::Class;

fn secret(letter: &str) -> ClusterSecret {
    ClusterSecret::parse(&letter.repeat(64)).unwrap()
}

fn introduction() -> Introduction {
    Introduction {
        from: Me::new("a", 10).unwrap().party(),
        to: None,
        class: Class::Small,
        known: None,
    }
}

async fn both(
    ours: &str,
    theirs: &str,
) -> (
    Result<Sealed<DuplexStream>, ProofError>,
    Result<Sealed<DuplexStream>, ProofError>,
) {
    let (client, server) = duplex(1000);
    let (ours, theirs) = (secret(ours), secret(theirs));
    tokio::join!(dialled(client, &ours), accepted(server, &theirs))
}

#[tokio::test]
async fn members_with_the_same_secret_can_talk() {
    let (client, server) = both("a", "a").await;
    let (mut client, mut server) = (client.unwrap(), server.unwrap());
    client.write_all(b"vote").await.unwrap();
    client.flush().await.unwrap();
    let mut received = [0; 4];
    server.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"vote");
}

#[tokio::test]
async fn members_with_different_secrets_are_told_at_both_ends() {
    let (client, server) = both("a", "b").await;
    for refused in [client.err().unwrap(), server.err().unwrap()] {
        assert!(matches!(refused, ProofError::Different), "{refused}");
    }
}

#[tokio::test]
async fn a_member_with_a_secret_does_not_talk_to_one_without() {
    let (client, mut server) = duplex(1000);
    let without = async {
        let error = crate::peer::identity::handshake::receive::<Introduction>(&mut server).await;
        let welcome = Welcome {
            from: introduction().from,
            refused: None,
            known: None,
        };
        send(&mut server, FORMAT, &welcome).await.unwrap();
        error.unwrap_err().to_string()
    };
    let secret = secret("a");
    let (refused, told) = tokio::join!(dialled(client, &secret), without);
    let refused = refused.err().unwrap().to_string();
    assert!(refused.contains("--cluster-secret-file"), "{refused}");
    assert_eq!(refused, told);
}

#[tokio::test]
async fn a_client_without_a_secret_learns_only_that_it_needs_one() {
    let (mut client, server) = duplex(10_000);
    let secret = secret("a");
    let asking = async {
        send(&mut client, FORMAT, &introduction()).await.unwrap();
        let (_, welcome): (u8, Welcome) = crate::peer::identity::handshake::receive(&mut client)
            .await
            .unwrap();
        welcome
    };
    let (welcome, refused) = tokio::join!(asking, accepted(server, &secret));
    assert!(matches!(refused, Err(ProofError::None(_))));
    assert_eq!(welcome.refused, Some(ConnectionRefusal::OneSecret));
    let from = welcome.from;
    assert_eq!(from.name, UNNAMED);
    assert_eq!((from.instance, from.start, from.level), (0, 0, 0));
    assert_eq!((from.place, from.software.as_str()), (None, ""));
}

#[tokio::test]
async fn a_stranger_receives_nothing_that_depends_on_the_secret() {
    // A recorded proof, and garbage.
    for sent in [&[PROOF; SIZE][..], &[], &[0; 3]] {
        let (mut client, server) = duplex(10_000);
        let secret = secret("a");
        let asking = async {
            send_bytes(&mut client, PROOF, &[7; SIZE]).await.unwrap();
            send_bytes(&mut client, PROOF, sent).await.unwrap();
            client.shutdown().await.unwrap();
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            received
        };
        let accepting = async { accepted(server, &secret).await.is_ok() };
        let (received, accepted) = tokio::join!(asking, accepting);
        assert!(!accepted);
        // A random nonce, and perhaps an empty refusal.
        let prelude = 7;
        assert!(received.len() <= prelude + SIZE + prelude, "{received:?}");
    }
}
