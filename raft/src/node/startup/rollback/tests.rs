//! Tests the start of member 1 on a copy of its data path. Its connections are in memory.

mod restarts;

use std::net::SocketAddr;

use raftlookupd_storage::wal::StoredVote;
use raftlookupd_test_kit::copy::copy_dir;
use tempfile::{TempDir, tempdir};

use super::*;
use crate::config::BootstrapMode;
use crate::node::tests::config;
use crate::peer::connection::{ConnectFuture, Stream};
use crate::peer::identity::boot_history::AckWatermark;
use crate::peer::identity::handshake::{ClusterNodeId, LocalIdentity};
use crate::peer::identity::rollback::Evidence;
use crate::peer::message::{ClusterInfo, HelloResponse, RemoteError, Request, Response};
use crate::peer::server::ConnectionLimiter;
use crate::tests::fixtures::{FakeHosts, hello, local_identity, node, run, run_in_real_time};
use crate::types::{LeaderId, LogId, PeerNode};

fn address(id: MemberId) -> String {
    format!("127.0.0.1:{id}")
}

/// The settings of member 1, whose `--initial-cluster` has members 2 and 3.
fn settings(dir: &TempDir, hosts: &FakeHosts) -> (Environment, MemberConfig) {
    let connector = hosts.connector();
    let environment = Environment {
        dialer: Arc::new(move |address: SocketAddr, mss| connector(address.to_string(), mss)),
        ..Environment::system(None).unwrap()
    };
    let listed = [1, 2, 3].map(|id| (node(id).name, address(id)));
    let config = MemberConfig {
        bootstrap_mode: BootstrapMode::InitialCluster(listed.into()),
        ..config(dir)
    };
    (environment, config)
}

/// Opens that member as one of cluster 7.
async fn open(dir: &TempDir, hosts: &FakeHosts) -> OpenedMember {
    let (environment, config) = settings(dir, hosts);
    let opened = OpenedMember::open(&environment, Arc::new(config))
        .await
        .unwrap();
    opened
        .local_identity
        .set_cluster_node_id(ClusterNodeId { cluster: 7, id: 1 });
    opened
}

fn log_of_term(term: u64, voters: &[MemberId]) -> LogInfo {
    LogInfo {
        term,
        last_log_id: Some(LogId::new(LeaderId::new(term, 2), 9)),
        voters: voters.iter().map(|id| (*id, address(*id))).collect(),
    }
}

#[test]
fn evidence_is_needed_from_exactly_the_other_voters_of_the_newest_log() {
    /// A process that responds: its cluster, its node id, the term of its log, and its voters.
    type Peer = (u128, MemberId, u64, &'static [MemberId]);
    const THREE: &[MemberId] = &[1, 2, 3];
    const FOUR: &[MemberId] = &[1, 2, 3, 4];
    let cases: [(_, &[Peer], Option<&[MemberId]>); 8] = [
        (
            "all respond",
            &[(7, 2, 1, THREE), (7, 3, 1, &[])],
            Some(&[2, 3]),
        ),
        ("one is missing", &[(7, 2, 1, THREE)], None),
        ("none has loaded", &[(7, 2, 1, &[]), (7, 3, 1, &[])], None),
        (
            "another cluster",
            &[(7, 2, 1, THREE), (8, 3, 1, THREE)],
            None,
        ),
        (
            "this member was removed",
            &[(7, 2, 1, THREE), (7, 3, 2, &[2, 3])],
            None,
        ),
        (
            "member 3 was removed",
            &[(7, 2, 2, &[1, 2]), (7, 3, 1, THREE)],
            Some(&[2]),
        ),
        (
            "a new voter is missing",
            &[(7, 2, 1, THREE), (7, 3, 2, FOUR)],
            None,
        ),
        (
            "a new voter responds",
            &[(7, 2, 1, THREE), (7, 3, 2, FOUR), (7, 4, 2, FOUR)],
            Some(&[2, 3, 4]),
        ),
    ];
    run_in_real_time(async move {
        let (dir, hosts) = (tempdir().unwrap(), FakeHosts::default());
        let opened = open(&dir, &hosts).await;
        for (what, peers, expected) in cases {
            (2..=4).for_each(|id| hosts.close_port(&address(id)));
            for &(cluster, id, term, voters) in peers {
                let me = LocalIdentity::new(&node(id).name, node(id).instance).unwrap();
                me.set_cluster_node_id(ClusterNodeId { cluster, id });
                let response = move |_| Response::LogInfo(log_of_term(term, voters));
                hosts.start_responding(&address(id), me, response);
            }
            let evidence = collect_evidence(&opened).await;
            let ids = evidence.map(|evidence| Vec::from_iter(evidence.into_keys()));
            assert_eq!(ids.as_deref(), expected, "{what}");
        }
    });
}

/// Member 2 has been replaced by member 4, whose address the copy does not have.
#[test]
fn evidence_is_needed_from_every_witness() {
    run_in_real_time(async {
        let (dir, hosts) = (tempdir().unwrap(), FakeHosts::default());
        let opened = open(&dir, &hosts).await;
        for id in [2, 3] {
            let response = |_| Response::LogInfo(log_of_term(1, &[1, 2]));
            hosts.start_responding(&address(id), local_identity(id), response);
        }
        for (witness, is_enough) in [(2, true), (3, true), (4, false)] {
            opened
                .local_identity
                .rollback
                .record_witness(witness, "any", Evidence::Record);
            let evidence = collect_evidence(&opened).await;
            assert_eq!(evidence.is_some(), is_enough, "{witness}");
        }
    });
}

#[test]
fn a_member_relearns_the_records_of_its_own_history_but_not_those_of_a_fork() {
    run_in_real_time(async {
        for has_forked in [false, true] {
            let (dir, hosts) = (tempdir().unwrap(), FakeHosts::default());
            let opened = open(&dir, &hosts).await;
            let vote = StoredVote {
                term: 8,
                node_id: 2,
                committed: false,
            };
            opened.store.log().save_vote(vote).unwrap();
            if has_forked {
                opened
                    .local_identity
                    .rollback
                    .raise_watermark(AckWatermark::new(LeaderId::new(8, 2), 0));
            }
            let record = PeerRecord {
                id: 1,
                boot_id: 99,
                watermark: AckWatermark::new(LeaderId::new(4, 2), 10),
                incarnation: 20,
            };
            let evidence = PeerEvidence {
                record: Some(record),
                log: log_of_term(4, &[]),
            };
            relearn_from(opened, [(2, evidence)].into(), "m2")
                .await
                .unwrap();

            let opened = open(&dir, &hosts).await;
            assert_eq!(
                opened.local_identity.covers_peer_record(&record),
                !has_forked
            );
            assert_eq!(opened.store.log().vote().unwrap().unwrap().term, 9);
        }
    });
}

#[test]
fn a_copy_of_a_running_member_does_not_start() {
    run_in_real_time(async {
        let dirs = [tempdir().unwrap(), tempdir().unwrap()];
        let [original_config, copy_config] = dirs.each_ref().map(|dir| MemberConfig {
            peer_broadcast_address: address(1),
            ..config(dir)
        });
        let system = || Environment::system(None).unwrap();
        let mut original = OpenedMember::open(&system(), Arc::new(original_config))
            .await
            .unwrap();
        original.bootstrap_or_join(|| 7).await.unwrap();
        copy_dir(&original.config.data_path, &copy_config.data_path);

        let server = original.server.clone();
        let dial_original = move |remote: SocketAddr, _| -> ConnectFuture {
            let ((ours, theirs), server) = (tokio::io::duplex(4096), server.clone());
            let slot = ConnectionLimiter::new(1).acquire(remote.ip());
            tokio::spawn(async move { server.serve_connection(theirs, slot, remote).await });
            Box::pin(async { Ok(Box::new(ours) as Box<dyn Stream>) })
        };
        let environment = Environment {
            dialer: Arc::new(dial_original),
            ..system()
        };
        let error = open_and_join(environment, copy_config)
            .await
            .err()
            .unwrap()
            .to_string();
        assert!(error.contains("another process of this member"), "{error}");
        assert_eq!(*original.local_identity.fence_reason().borrow(), None);
    });
}

/// Starts members 2 and 3. They know member 2 as their leader if it has a response to the request for a confirmation.
fn start_other_voters(hosts: &FakeHosts, confirmation: Option<fn() -> Response>) {
    for id in [2, 3] {
        let leader = PeerNode {
            address: address(2),
            ..node(2)
        };
        hosts.start_responding(
            &address(id),
            local_identity(id),
            move |request| match request {
                Request::ConfirmQuorum(_) => confirmation.unwrap()(),
                Request::LogInfo(_) => Response::LogInfo(log_of_term(4, &[1, 2, 3])),
                _ => Response::Hello(HelloResponse {
                    identity: hello(id),
                    cluster_id: Some(7),
                    is_loaded: true,
                    cluster: Some(ClusterInfo {
                        id: 7,
                        members: vec![(2, leader.clone())],
                        leader: confirmation.map(|_| 2),
                    }),
                }),
            },
        );
    }
}

#[test]
fn a_restored_member_sets_its_data_aside_only_if_confirmed_and_relearns_only_without_a_leader() {
    let confirms: fn() -> Response = || Response::ConfirmQuorum(());
    let refuses: fn() -> Response = || Response::Error(RemoteError::Rejected("no quorum".into()));
    run(async move {
        for (confirmation, timeout, is_set_aside, has_relearned) in [
            (Some(confirms), RELEARN_DELAY, true, false),
            (Some(refuses), 2 * RELEARN_DELAY, false, false),
            (None, RELEARN_DELAY / 2, false, false),
            (None, 2 * RELEARN_DELAY, false, true),
        ] {
            let (dir, hosts) = (tempdir().unwrap(), FakeHosts::default());
            start_other_voters(&hosts, confirmation);
            let opened = open(&dir, &hosts).await;
            let (log, config) = (opened.store.log(), opened.config.clone());
            let recovered = tokio::time::timeout(
                timeout,
                recover_from_rollback(opened, "m2", WitnessRecords::new()),
            )
            .await;
            assert_eq!(
                matches!(recovered, Ok(Ok(()))),
                is_set_aside || has_relearned
            );
            assert_eq!(
                config.data_path.join("set-aside-1.unfinished").exists(),
                is_set_aside
            );
            assert_eq!(log.vote().unwrap().is_some(), has_relearned);
        }
    });
}
