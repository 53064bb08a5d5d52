//! Tests what a restored member remembers across its restarts.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use raftlookupd_storage::own_files::ROLLBACK_FILE;

use super::*;
use crate::cluster_state::identity::{Identity, IdentityFile};
use crate::peer::identity::handshake::HandshakeRequest;
use crate::peer::identity::rollback::WitnessRecord;
use crate::peer::message::ConnectionClass;

/// Outlasts every timer of a member that waits.
const LONG_WAIT: Duration = Duration::from_secs(40);

/// The data path of member 1 of cluster 7, and its peers.
struct Restored {
    dir: TempDir,
    hosts: FakeHosts,
    /// A record that the data path covers.
    covered: PeerRecord,
}

impl Restored {
    async fn new() -> Restored {
        let (dir, hosts) = (tempdir().unwrap(), FakeHosts::default());
        let opened = open(&dir, &hosts).await;
        let covered = PeerRecord {
            id: 1,
            boot_id: opened.local_identity.identity().boot_id,
            watermark: AckWatermark::default(),
            incarnation: 1,
        };
        opened.close().await.close().unwrap();
        let restored = Restored {
            dir,
            hosts,
            covered,
        };
        restored.change_identity(|identity| {
            identity.membership = Some(OwnMembership {
                cluster: 7,
                id: 1,
                initial_members: None,
            });
        });
        restored
    }

    fn data_path(&self) -> PathBuf {
        config(&self.dir).data_path
    }

    fn file(&self) -> PathBuf {
        self.data_path().join(ROLLBACK_FILE)
    }

    fn change_identity(&self, change: impl FnOnce(&mut Identity)) {
        let (file, mut identity) = IdentityFile::read(&self.data_path()).unwrap();
        change(&mut identity);
        file.save(&identity).unwrap();
    }

    /// A record of a boot that the data path lacks.
    fn lacking(&self) -> PeerRecord {
        PeerRecord {
            boot_id: 99,
            ..self.covered
        }
    }

    /// Opens the member, which this witness then tells.
    async fn open_and_tell(&self, witness: MemberId, record: PeerRecord) -> OpenedMember {
        let opened = open(&self.dir, &self.hosts).await;
        let shown = WitnessRecord {
            name: node(witness).name,
            record,
        };
        opened.local_identity.fence_unless_forked(witness, shown);
        opened
    }

    /// Lets the member wait because of this record, and ends it without warning.
    async fn wait_for(&self, witness: MemberId, record: PeerRecord) {
        let opened = self.open_and_tell(witness, record).await;
        let waiting = recover_from_rollback(opened, "any", WitnessRecords::new());
        tokio::time::timeout(LONG_WAIT, waiting).await.unwrap_err();
    }

    /// Whether a start of the member gets as far as loading.
    async fn starts(&self) -> bool {
        let (environment, config) = settings(&self.dir, &self.hosts);
        let started = tokio::time::timeout(LONG_WAIT, open_and_join(environment, config)).await;
        started.map(Result::unwrap).is_ok()
    }
}

#[test]
fn a_member_that_was_told_still_waits_after_a_restart() {
    run(async {
        let member = Restored::new().await;
        assert!(member.starts().await);
        member.wait_for(2, member.lacking()).await;
        // The link keeps the inode from being used again.
        let link = member.dir.path().join("link");
        std::fs::hard_link(member.file(), &link).unwrap();
        assert!(!member.starts().await);
        assert_eq!(link.metadata().unwrap().nlink(), 2, "it was rewritten");
    });
}

#[test]
fn only_a_start_that_does_not_wait_begins_an_incarnation() {
    run(async {
        let member = Restored::new().await;
        assert!(member.starts().await);
        member.change_identity(|identity| assert_eq!(identity.incarnation, 2));
        let record = PeerRecord {
            incarnation: 4,
            ..member.covered
        };
        member.wait_for(2, record).await;
        assert!(!member.starts().await);
    });
}

#[test]
fn a_stored_record_counts_only_for_its_data_path_and_while_that_lacks_it() {
    type Change = fn(&mut StoredRollback, PeerRecord);
    let changes: [Change; 3] = [
        |stored, _| stored.cluster += 1,
        |stored, _| stored.instance ^= 1,
        |stored, covered| stored.records.get_mut(&2).unwrap().record = covered,
    ];
    run(async move {
        for change in changes {
            let member = Restored::new().await;
            member.wait_for(2, member.lacking()).await;
            let mut stored = rollback_file::load(&member.data_path()).unwrap().unwrap();
            change(&mut stored, member.covered);
            rollback_file::save(&member.data_path(), &stored).unwrap();
            assert!(member.starts().await && !member.file().exists());
        }
    });
}

/// Release 0.16.1 ignores the file, and may have continued. The operator may then have chosen that history.
#[test]
fn a_stored_record_does_not_stop_a_member_that_has_continued() {
    run(async {
        let member = Restored::new().await;
        let record = PeerRecord {
            watermark: AckWatermark::new(LeaderId::new(1, 2), 5),
            ..member.covered
        };
        member.wait_for(2, record).await;
        let store = Store::open(&member.data_path()).unwrap();
        let vote = StoredVote {
            term: 2,
            node_id: 3,
            committed: true,
        };
        store.log().save_vote(vote).unwrap();
        store.close().unwrap();
        assert!(member.starts().await);
    });
}

#[test]
fn a_damaged_record_is_not_taken_for_a_missing_one() {
    run(async {
        let member = Restored::new().await;
        std::fs::write(member.file(), "").unwrap();
        let (environment, config) = settings(&member.dir, &member.hosts);
        let error = open_and_join(environment, config).await.err().unwrap();
        assert!(error.to_string().contains(ROLLBACK_FILE), "{error}");
    });
}

/// Member 4 has replaced one of the voters that respond, and is down now.
#[test]
fn a_restarted_member_relearns_only_if_its_witness_responds() {
    run(async {
        for (witness, relearns) in [(4, false), (2, true)] {
            let member = Restored::new().await;
            member.wait_for(witness, member.lacking()).await;
            start_other_voters(&member.hosts, None);
            assert_eq!(member.starts().await, relearns);
            assert_eq!(member.file().exists(), !relearns);
        }
    });
}

/// The witness has been restored too, and has only an older record now.
#[test]
fn relearning_ends_the_wait_even_if_no_voter_has_the_stored_record() {
    run(async {
        let member = Restored::new().await;
        member.wait_for(2, member.lacking()).await;
        let evidence = PeerEvidence {
            record: Some(PeerRecord {
                boot_id: 98,
                ..member.covered
            }),
            log: log_of_term(4, &[]),
        };
        let opened = open(&member.dir, &member.hosts).await;
        relearn_from(opened, [(2, evidence)].into(), "m2")
            .await
            .unwrap();
        assert!(member.starts().await);
    });
}

#[test]
fn what_a_caller_says_is_not_stored() {
    run(async {
        let member = Restored::new().await;
        let opened = member.open_and_tell(2, member.lacking()).await;
        let call = HandshakeRequest {
            from: local_identity(3).identity(),
            to: None,
            class: ConnectionClass::Small,
            peer_record: Some(member.lacking()),
        };
        opened.local_identity.admit(&call, |_| None).unwrap_err();
        let mut stored = WitnessRecords::new();
        opened.store_rollback(&mut stored).await.unwrap();
        let stored = rollback_file::load(&member.data_path()).unwrap().unwrap();
        assert_eq!(Vec::from_iter(stored.records.into_keys()), [2]);
    });
}

#[test]
fn a_member_that_cannot_store_a_record_waits_warns_and_retries() {
    run(async {
        let member = Restored::new().await;
        let opened = member.open_and_tell(2, member.lacking()).await;
        let (startup, me) = (opened.config.startup.clone(), opened.local_identity.clone());
        let waiting = tokio::spawn(recover_from_rollback(opened, "m2", WitnessRecords::new()));
        let expect = async |advice: &str, witnesses: usize| {
            tokio::time::sleep(2 * RETRY_INTERVAL).await;
            let (reason, _) = startup.wait_reason().unwrap();
            assert!(reason.contains(advice), "{reason}");
            let stored = rollback_file::load(&member.data_path()).unwrap().unwrap();
            assert_eq!(stored.records.len(), witnesses);
        };
        expect("an ordinary restart is safe", 1).await;
        expect("If none is down, restart this member", 1).await;

        let obstacle = member.file().with_extension("tmp");
        std::fs::create_dir(&obstacle).unwrap();
        me.fence_unless_forked(3, me.rollback.fencing_records()[&2].clone());
        expect("Do not restart this member until", 1).await;
        std::fs::remove_dir(&obstacle).unwrap();
        expect("an ordinary restart is safe", 2).await;
        assert!(!waiting.is_finished());
    });
}

#[test]
fn a_member_that_cannot_store_a_record_neither_relearns_nor_sets_its_data_aside() {
    let confirms: fn() -> Response = || Response::ConfirmQuorum(());
    run(async move {
        for confirmation in [None, Some(confirms)] {
            let member = Restored::new().await;
            start_other_voters(&member.hosts, confirmation);
            let obstacle = member.file().with_extension("tmp");
            std::fs::create_dir(&obstacle).unwrap();
            let opened = member.open_and_tell(2, member.lacking()).await;
            let waiting = tokio::spawn(recover_from_rollback(opened, "m2", WitnessRecords::new()));
            tokio::time::sleep(LONG_WAIT).await;
            assert!(!waiting.is_finished());
            std::fs::remove_dir(&obstacle).unwrap();
            waiting.await.unwrap().unwrap();
        }
    });
}
