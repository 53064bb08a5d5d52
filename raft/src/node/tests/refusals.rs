//! Tests the requests that a member refuses because of their sender, their age or its own state.

use raftlookupd_storage::event::{Event, Proposal};

use super::*;
use crate::membership_change::MembershipChange;
use crate::peer::identity::boot_history::PeerRecord;
use crate::peer::identity::handshake::{ClusterNodeId, ConnectionRefusal, Recipient};
use crate::peer::message::{
    ConfirmQuorumRequest, DiskStateRequest, JoinRequest, KeepAliveRequest, LinkReport,
    PreVoteRequest, ProgressRequest, RemovalNotice, Rpc, StepDownRequest, SubmitBatchRequest,
    TimedChangeRequest,
};
use crate::tests::fixtures::{create_topic, first_batch, guest_request, hello, local_identity};
use crate::types::PeerNode;

const GUEST: RemoteCaller = RemoteCaller::Guest;

impl Member {
    /// Starts the only voter of a cluster.
    async fn start_as_leader() -> Member {
        let member = Member::start_in(tempdir().unwrap(), 1).await;
        member.node.raft.trigger().elect().await.unwrap();
        assert!(member.node.state.wait_applied(1).await);
        wait_until(|| member.node.view.is_leader()).await;
        member
    }

    /// Adds member 2 as a learner.
    async fn add_learner(&self, node: PeerNode) {
        self.node.raft.add_learner(2, node, false).await.unwrap();
        wait_until(|| self.node.view.is_member(2)).await;
    }

    async fn error(&self, from: RemoteCaller, request: Request) -> Option<RemoteError> {
        match self.server.service().handle(from, request).await {
            Response::Error(error) => Some(error),
            _ => None,
        }
    }
}

fn batch_of(member: MemberId) -> Request {
    let mut batch = first_batch(1, vec![create_topic("orders")]);
    batch.member = member;
    SubmitBatchRequest {
        batch,
        waited: Duration::ZERO,
    }
    .into_request()
}

/// A change that the leader accepts, and that changes nothing.
fn transfer_to_leader(sent_at: u64) -> Request {
    let change = MembershipChange::TransferLeader {
        to: Some("m1".into()),
    };
    TimedChangeRequest { change, sent_at }.into_request()
}

fn step_down() -> Request {
    StepDownRequest {
        transferee: Some(1),
    }
    .into_request()
}

#[test]
fn a_guest_cannot_act_as_a_member() {
    run_in_real_time(async {
        let member = Member::start_as_leader().await;
        for request in [
            commit_first_entry(2, 2),
            snapshot_chunk(2, 2, 9),
            Request::Vote(VoteRequest::new(Vote::new(2, 2), None)),
            batch_of(2),
            transfer_to_leader(u64::MAX),
            step_down(),
            RemovalNotice.into_request(),
        ] {
            let error = member.error(GUEST, request).await.unwrap();
            assert_eq!(error.to_string(), "only members may send this request");
        }
        for id in [1, 2] {
            let promote = PromoteRequest {
                id,
                address: "unverified".into(),
            };
            assert!(member.error(GUEST, promote.into_request()).await.is_some());
        }
        assert_eq!(member.node.view.nodes(), [(1, node(1))].into());
    });
}

#[test]
fn a_leader_refuses_late_changes_and_requests_on_behalf_of_others() {
    run_in_real_time(async {
        let member = Member::start_as_leader().await;
        let expired = member.node.clock.now() - 5_001;
        assert!(member.rejects(2, transfer_to_leader(expired)).await);
        assert!(!member.rejects(2, transfer_to_leader(u64::MAX)).await);
        assert!(member.rejects(2, batch_of(3)).await);
        assert_eq!(member.node.state.read(|db| db.topics().count()), 0);
        for (cluster, expected) in [(8, Some(RemoteError::NotLeader)), (7, None)] {
            let request = ConfirmQuorumRequest {
                cluster,
                without: 2,
            };
            assert_eq!(member.error(GUEST, request.into_request()).await, expected);
        }
    });
}

#[test]
fn a_leader_without_a_peer_port_announces_no_member() {
    run_in_real_time(async {
        let member = Member::start_as_leader().await;
        let add = MembershipChange::Add {
            name: "m2".into(),
            address: "2".into(),
        };
        assert!(member.rejects(2, add.into_request()).await);
        assert!(!member.node.view.is_member(2));
    });
}

#[test]
fn a_follower_does_not_respond_for_the_leader() {
    run_in_real_time(async {
        let member = Member::start_as_follower().await;
        for request in [
            transfer_to_leader(u64::MAX),
            JoinRequest { node: node(4) }.into_request(),
            KeepAliveRequest.into_request(),
            ProgressRequest.into_request(),
            ConfirmQuorumRequest {
                cluster: 7,
                without: 3,
            }
            .into_request(),
        ] {
            let description = format!("{request:?}");
            let error = member.error(caller(3, 0), request).await;
            assert_eq!(error, Some(RemoteError::NotLeader), "{description}");
        }
    });
}

#[test]
fn a_member_that_has_diverged_or_is_stopping_does_not_take_over() {
    run_in_real_time(async {
        let member = Member::start().await;
        for (is_diverged, is_stopping) in [(false, false), (true, false), (false, true)] {
            member.node.state.set_diverged(is_diverged);
            if is_stopping {
                member.node.peers.shutting_down.cancel();
            }
            for request in [DiskStateRequest.into_request(), step_down()] {
                assert_eq!(member.rejects(2, request).await, is_diverged || is_stopping);
            }
        }
    });
}

#[test]
fn a_member_that_a_caller_shows_its_rollback_counts_for_no_quorum_unless_it_has_continued() {
    run_in_real_time(async {
        for has_continued in [false, true] {
            let member = Member::start().await;
            if has_continued {
                assert_eq!(member.grants(1, 1).await, [true; 2]);
            }
            let mut call = guest_request(&local_identity(3));
            call.peer_record = Some(PeerRecord {
                id: 1,
                boot_id: 99,
                watermark: AckWatermark::default(),
                incarnation: 0,
            });
            let refusal = member.server.service().admit(&call).await;
            assert_eq!(refusal, Err(ConnectionRefusal::ReceiverRolledBack));

            let pre_vote = PreVoteRequest { last_log_id: None }.into_request();
            assert_eq!(member.rejects(2, pre_vote).await, !has_continued);
            assert_eq!(member.grants(1, 1).await, [has_continued; 2]);
            let entries = commit_first_entry(1, 2);
            assert_eq!(member.rejects(2, entries).await, !has_continued);
            assert_eq!(member.confirms(1).await, [has_continued; 2]);
        }
    });
}

#[test]
fn a_member_with_a_full_disk_stores_nothing() {
    run_in_real_time(async {
        let dir = tempdir().unwrap();
        let full = MemberConfig {
            min_free_bytes: Some(1 << 60),
            ..config(&dir)
        };
        let member = Member::start_with(full, dir, 3).await;
        for request in [
            commit_first_entry(1, 2),
            snapshot_chunk(1, 2, 9),
            batch_of(2),
        ] {
            assert_eq!(
                member.error(caller(2, 0), request).await,
                Some(RemoteError::DiskFull)
            );
        }
        assert_eq!(member.node.log_store.last_index(), Some(0));
    });
}

#[test]
fn a_handshake_is_checked_against_the_membership() {
    run_in_real_time(async {
        let member = Member::start().await;
        wait_until(|| member.node.view.is_member(2)).await;
        let service = member.server.service();
        verify_new_process(&member.node.verifier, 2).await;
        let mut request = guest_request(&local_identity(2));
        request.to = Some(Recipient {
            id: 1,
            instance: service.identity().instance,
        });
        let unverified = service.admit(&request).await;
        assert!(matches!(
            unverified,
            Err(ConnectionRefusal::DialBackFailed { .. })
        ));
        request.from.instance += 1;
        assert_eq!(
            service.admit(&request).await,
            Err(ConnectionRefusal::UnknownInstance { id: 2 })
        );
        // The member with this id in another cluster would take the record as proof of its own rollback.
        assert!(service.peer_record(&request).is_some());
        request.from.cluster_node_id = Some(ClusterNodeId { cluster: 8, id: 2 });
        assert!(service.peer_record(&request).is_none());
    });
}

#[test]
fn an_unverified_caller_is_served_only_until_the_membership_lists_it() {
    run_in_real_time(async {
        let member = Member::start().await;
        wait_until(|| member.node.view.is_member(2)).await;
        let is_served = |id, is_known| {
            let caller = RemoteCaller::Member {
                id,
                name: "m".into(),
                boot_id: 0,
                is_known,
            };
            member.server.service().is_still_verified(caller)
        };
        assert!(is_served(4, false));
        assert!(!is_served(2, false), "it is listed by now");
        assert!(!is_served(4, true), "it was removed");
        member.handle(4, LinkReport::default().into_request()).await;
        assert!(member.node.view.contacts().get(4).is_none());
    });
}

#[test]
fn a_new_member_learns_its_id_only_when_its_admission_is_committed() {
    run_in_real_time(async {
        let member = Member::start_as_leader().await;
        let learns_id = async || {
            let Response::Hello(response) = member.handle(2, Request::Hello(hello(2))).await else {
                panic!()
            };
            let is_listed = response.cluster.unwrap().members.contains(&(2, node(2)));
            [
                is_listed,
                member.node.membership.admit_learner(node(2)).await.is_ok(),
            ]
        };
        let (hold, raft) = (member.node.wal.hold_writes(), member.node.raft.clone());
        tokio::spawn(async move { raft.add_learner(2, node(2), false).await });
        wait_until(|| member.node.view.is_member(2)).await;
        assert_eq!(learns_id().await, [false; 2]);
        hold.release();
        wait_until(|| {
            member
                .node
                .membership
                .is_admission_committed(node(2).instance)
        })
        .await;
        assert_eq!(learns_id().await, [true; 2]);
    });
}

#[test]
fn entries_with_a_gap_do_not_reach_the_log() {
    run_in_real_time(async {
        let member = Member::start().await;
        let mut request = first_entry(1, 2, EntryPayload::Blank);
        request.entries[0].log_id.index = 2;
        assert!(member.rejects(2, request.into_request()).await);
        assert_eq!(member.node.log_store.last_index(), Some(0));
        assert!(!member.rejects(2, commit_first_entry(1, 2)).await);
    });
}

#[test]
fn only_an_announced_name_joins_and_only_at_its_address() {
    run_in_real_time(async {
        let member = Member::start_as_leader().await;
        member
            .add_learner(PeerNode::announced("m2".into(), "2".into()))
            .await;
        let join = |node| member.node.membership.admit_learner(node);
        for (name, address, reason) in [
            ("m3", "2", "no member called m3"),
            ("m2", "3", "was announced at 2"),
        ] {
            let stranger = PeerNode {
                name: name.into(),
                address: address.into(),
                instance: 30,
            };
            let error = join(stranger).await.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        assert_eq!(join(node(2)).await.unwrap().id, 2);
    });
}

#[test]
fn a_member_with_an_empty_data_path_gets_an_id_that_was_never_used() {
    run_in_real_time(async {
        let member = Member::start_as_leader().await;
        member.add_learner(node(2)).await;
        let removal = Proposal {
            batches: Vec::new(),
            leader_events: vec![Event::RemoveMember { member: 5 }],
        };
        member.node.raft.client_write(removal.into()).await.unwrap();
        let wiped = PeerNode {
            instance: 21,
            ..node(2)
        };
        let joined = member.node.membership.admit_learner(wiped).await;
        assert_eq!(joined.unwrap().id, 6);
    });
}
