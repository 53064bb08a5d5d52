//! Tests which process member 1 accepts as member 2, whose recorded address is "2".

use tokio::time::sleep;

use super::*;
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::ConfirmLeaderRequest;
use crate::tests::fixtures::{FakeHosts, local_identity, node, verify_new_process};
use crate::types::LeaderId;

const MEMBER: ClusterNodeId = ClusterNodeId { cluster: 7, id: 2 };

fn setup() -> (FakeHosts, Arc<PeerVerifier>, PeerClient) {
    let hosts = FakeHosts::default();
    let (verifier, client) = hosts.verifier_and_client();
    (hosts, verifier, client)
}

async fn call(client: &PeerClient) -> Result<bool, CallError> {
    let request = ConfirmLeaderRequest {
        leader: LeaderId::new(1, 1),
    };
    client
        .call(2, &node(2), request, Duration::from_millis(100))
        .await
}

#[tokio::test(start_paused = true)]
async fn only_the_process_at_the_address_of_the_member_is_verified() {
    use ConnectionRefusal::{DialBackFailed, DuplicateNode, SenderRolledBack};
    let (hosts, verifier, _) = setup();
    let verify = async |from| verifier.verify(2, from, Some("2".into())).await;
    let copy = hosts.start("new", 2);
    assert!(matches!(verify(&copy).await, Err(DialBackFailed { .. })));
    hosts.start("2", 3);
    assert!(matches!(verify(&copy).await, Err(DialBackFailed { .. })));
    let original = hosts.start("2", 2);
    assert!(matches!(verify(&copy).await, Err(DuplicateNode { .. })));
    assert_eq!(verify(&original).await, Ok(()));
    // A process that still responds where the member was last reached wins against the recorded address.
    let moved = verifier.verify(2, &copy, Some("new".into())).await;
    assert!(matches!(moved, Err(DuplicateNode { .. })), "{moved:?}");
    let restored = hosts.start("2", 2);
    assert_eq!(verify(&restored).await, Err(SenderRolledBack));
    assert!(verifier.is_verified(2, original.boot_id));
}

/// Every id is unknown to a member that is loading, unless it has met that id before.
#[tokio::test(start_paused = true)]
async fn the_listed_address_counts_against_a_copy_but_not_against_an_unknown_id() {
    use ConnectionRefusal::{DialBackFailed, DuplicateNode};
    let (hosts, dir) = (FakeHosts::default(), tempfile::tempdir().unwrap());
    let client = hosts.start("new", 2);
    let listed = [(client.name.clone(), "listed".into())].into();
    let me = Arc::new(local_identity(1));
    let verifier = Arc::new(PeerVerifier::load(me, hosts.connector(), listed, dir.path()).unwrap());
    let verify = async || verifier.verify(2, &client, None).await;
    assert_eq!(verify().await, Ok(()), "the old machine is gone");
    hosts.start("listed", 3);
    assert_eq!(verify().await, Ok(()), "the old machine has returned");
    assert!(!verifier.is_verified(2, client.boot_id));

    let original = hosts.start("listed", 2);
    assert!(matches!(verify().await, Err(DuplicateNode { .. })));
    assert_eq!(verifier.verify(2, &original, None).await, Ok(()));
    hosts.close_port("listed");
    assert!(matches!(verify().await, Err(DialBackFailed { .. })));
}

#[tokio::test(start_paused = true)]
async fn each_process_at_an_unlisted_address_waits_three_seconds_for_the_original() {
    let (hosts, verifier, _) = setup();
    let is_moved = async || verifier.verify_move(MEMBER, &node(2), "new").await.is_ok();
    for _ in 0..2 {
        hosts.start("new", 2);
        assert!(!is_moved().await);
        sleep(Duration::from_millis(2_999)).await;
        assert!(!is_moved().await);
        sleep(Duration::from_millis(1)).await;
    }
    hosts.start("2", 2);
    assert!(!is_moved().await, "the original has returned");
    assert!(verifier.peer_record(2).is_none());
    hosts.start("2", 3);
    assert!(is_moved().await, "another member has the old address");
}

#[tokio::test(start_paused = true)]
async fn a_member_does_not_move_to_a_stranger_or_to_an_older_copy() {
    let (hosts, verifier, _) = setup();
    let is_ever_moved = async |recorded: PeerNode| {
        let early = verifier.verify_move(MEMBER, &recorded, "new").await;
        sleep(MOVE_ACCEPTANCE_DELAY).await;
        early
            .or(verifier.verify_move(MEMBER, &recorded, "new").await)
            .is_ok()
    };
    assert!(!is_ever_moved(node(2)).await, "nothing runs there");
    hosts.start("new", 3);
    assert!(!is_ever_moved(node(3)).await, "another node id");
    hosts.start("new", 2);
    assert!(!is_ever_moved(node(3)).await, "another data path");
    verify_new_process(&verifier, 2).await;
    assert!(!is_ever_moved(node(2)).await, "it lacks the last boot");
}

#[tokio::test(start_paused = true)]
async fn the_response_of_a_process_that_is_superseded_during_the_call_does_not_count() {
    let (hosts, verifier, client) = setup();
    hosts.start("2", 2);
    call(&client).await.unwrap();
    let supersede = async {
        sleep(Duration::from_millis(1)).await;
        verify_new_process(&verifier, 2).await
    };
    let (response, successor) = tokio::join!(call(&client), supersede);
    response.unwrap_err();
    assert!(verifier.is_verified(2, successor));
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_on_the_idle_connection_to_a_superseded_process() {
    let (hosts, verifier, client) = setup();
    hosts.start("2", 2);
    call(&client).await.unwrap();
    hosts.close_port("2");
    verify_new_process(&verifier, 2).await;
    let error = call(&client.without_resending()).await.unwrap_err();
    assert!(matches!(error, CallError::ConnectionRefused), "{error}");
}

#[tokio::test]
async fn a_record_that_cannot_be_stored_fails_one_connection_and_is_stored_later() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("data");
    let load = || {
        let (me, connector) = (
            Arc::new(local_identity(1)),
            FakeHosts::default().connector(),
        );
        Arc::new(PeerVerifier::load(me, connector, BTreeMap::new(), &path).unwrap())
    };
    let (verifier, peer) = (load(), local_identity(2).identity());
    verifier.record_verified(2, &peer, "2").await.unwrap_err();
    assert!(!verifier.is_verified(2, peer.boot_id));
    verifier.record_verified(2, &peer, "2").await.unwrap();
    assert!(verifier.is_verified(2, peer.boot_id));
    std::fs::create_dir(&path).unwrap();
    verifier.persist().unwrap();
    assert_eq!(load().peer_record(2).unwrap().boot_id, peer.boot_id);

    verify_new_process(&verifier, 3).await;
    verifier.forget_removed(|id| id == 2);
    verifier.persist().unwrap();
    assert_eq!(load().known_addresses(), [("3".into(), 3)].into());
}

#[tokio::test(start_paused = true)]
async fn a_stranger_with_the_boot_id_of_the_client_does_not_verify_it() {
    let (hosts, verifier, _) = setup();
    let there = hosts.start("2", 2);
    let other_cluster = PeerIdentity {
        cluster_node_id: Some(ClusterNodeId { cluster: 8, id: 2 }),
        ..there.clone()
    };
    let other_data_path = PeerIdentity {
        instance: 1,
        ..there
    };
    for client in [other_cluster, other_data_path] {
        let verified = verifier.verify(2, &client, Some("2".into())).await;
        assert!(matches!(
            verified,
            Err(ConnectionRefusal::DialBackFailed { .. })
        ));
    }
}

#[test]
fn known_peers_that_cannot_be_read_are_not_taken_for_none() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(own_files::KNOWN_PEERS_FILE);
    check_readable(dir.path()).unwrap();
    RecordFile::new(&path).save(&[0xff]).unwrap();
    check_readable(dir.path()).unwrap_err();
    std::fs::write(path, "").unwrap();
    check_readable(dir.path()).unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_call_does_not_reach_an_older_copy_of_the_member() {
    let (hosts, verifier, client) = setup();
    let original = verify_new_process(&verifier, 2).await;
    hosts.start("2", 2);
    call(&client).await.unwrap_err();
    assert!(verifier.is_verified(2, original));
}
