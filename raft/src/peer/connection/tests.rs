//! Tests how a connection is secured, and which responses to its handshake fence this process.

use super::*;
use crate::peer::identity::boot_history::AckWatermark;
use crate::tests::fixtures::local_identity;
use crate::types::LeaderId;

/// Encrypts nothing, and accepts or refuses every peer.
#[derive(Debug)]
struct FakeTls {
    is_trusted: bool,
}

impl Transport for FakeTls {
    fn connect(&self, stream: Box<dyn Stream>, _: &str) -> ConnectFuture {
        self.accept(stream)
    }

    fn accept(&self, stream: Box<dyn Stream>) -> ConnectFuture {
        let secured = self.is_trusted.then_some(stream);
        Box::pin(async { secured.ok_or(io::ErrorKind::PermissionDenied.into()) })
    }
}

#[tokio::test]
async fn neither_the_secret_nor_a_certificate_replaces_the_other() {
    for (server_secret, is_trusted, expected) in
        [("a", true, true), ("b", true, false), ("a", false, false)]
    {
        let [client, server] = ["a", server_secret].map(|letter| Security {
            transport: Some(Arc::new(FakeTls { is_trusted })),
            secret: Some(watch::channel(ClusterSecret::parse(&letter.repeat(64)).unwrap()).1),
        });
        let (ours, theirs) = tokio::io::duplex(1000);
        let (connected, accepted) = tokio::join!(
            client.connect(Box::new(ours), "2"),
            server.accept(Box::new(theirs))
        );
        assert_eq!([connected.is_ok(), accepted.is_ok()], [expected; 2]);
    }
}

/// Whether member 1 is fenced after this response from address "2".
fn is_fenced_by(
    me: &LocalIdentity,
    from: PeerIdentity,
    refusal: Option<ConnectionRefusal>,
    peer_record: Option<PeerRecord>,
) -> bool {
    let response = HandshakeResponse {
        from,
        refusal,
        peer_record,
    };
    evaluate_response(me, response, "2");
    me.fence_reason().borrow().is_some()
}

#[test]
fn a_duplicate_is_reported_only_by_a_peer_or_from_the_own_address() {
    for (sender, expected) in [(2, true), (1, false)] {
        let refusal = ConnectionRefusal::DuplicateNode {
            id: 1,
            address: "1".into(),
        };
        let from = local_identity(sender).identity();
        assert_eq!(
            is_fenced_by(&local_identity(1), from, Some(refusal), None),
            expected
        );
    }
}

#[test]
fn the_claim_of_a_rollback_fences_nobody_without_a_record() {
    let (me, from) = (local_identity(1), local_identity(2).identity());
    assert!(!is_fenced_by(
        &me,
        from,
        Some(ConnectionRefusal::SenderRolledBack),
        None
    ));
}

#[test]
fn a_rolled_back_process_is_fenced_unless_it_has_continued() {
    let watermark = |term, next_index| AckWatermark::new(LeaderId::new(term, 2), next_index);
    for (acknowledged, expected) in [(watermark(3, 5), true), (watermark(2, 5), false)] {
        let me = local_identity(1);
        me.rollback.raise_watermark(acknowledged);
        let record = PeerRecord {
            id: 1,
            boot_id: me.identity().boot_id,
            watermark: watermark(3, 9),
            incarnation: 0,
        };
        let from = local_identity(2).identity();
        assert_eq!(is_fenced_by(&me, from, None, Some(record)), expected);
        assert_eq!(me.rollback.conflicts(), [(2, "2".into())].into());
        me.rollback.raise_watermark(watermark(4, 20));
        assert!(!me.covers_peer_record(&record), "it is remembered");
    }
}
