//! Creates the data path of one member of a new cluster from a backup.
//!
//! The operator restores each member with the same backup, member list and token. Everything that the members must
//! agree on is derived from these inputs: the cluster id, the node ids, the instances, and where the log begins. So the
//! members need not communicate, and the first start is an ordinary election.
//!
//! - The new id always differs from that of the backed-up cluster, so that its members, should they
//!   still run, can never take part.
//! - The new cluster has no nsqds. It may be a copy beside the original, whose consumers would take the original's messages.
//!   After a real restore, each nsqd is listed when it reconnects, as at a new nsqlookupd.
//! - All members get node ids that no member ever had. The first leader finds the old members in the registry, and records
//!   their removal with the time of that start.
//!
//! The identity is written last. A data path without it is refused, so an interrupted restore never
//! starts as an incomplete member.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use openraft::Membership;
use raftlookupd_storage::backup::{BackupOrigin, BackupReader};
use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::own_files;
use raftlookupd_storage::registry::db::{RegistrationDb, Totals};
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::rows::row_hash;
use raftlookupd_storage::wal::StoredVote;

use crate::cluster_state::identity::{Identity, IdentityFile, OwnMembership};
use crate::cluster_state::rollback_file;
use crate::consensus::applied_state::AppliedState;
use crate::error::{Error, Result};
use crate::types::{LogId, PeerNode, StoredMembership};

/// The data path to be created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestorePlan {
    /// The member's data path; must not have the data of a member.
    pub data_path: PathBuf,
    /// The member's name, one of `members`.
    pub name: String,
    /// All members: names, and `host:port` of their peer interfaces.
    pub members: BTreeMap<String, String>,
    /// Distinguishes clusters made from the same backup with the same members.
    pub token: String,
}

/// The created data path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreSummary {
    /// The new cluster's id, 32 hexadecimal digits.
    pub cluster: String,
    /// The member's node id.
    pub id: MemberId,
    /// The last log entry in the backup. The new log continues after it.
    pub index: u64,
    /// The registry's totals.
    pub totals: Totals,
}

/// Everything that all members must agree on.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NewCluster {
    cluster: u128,
    members: BTreeMap<MemberId, PeerNode>,
}

/// Creates the data path of one member.
///
/// # Errors
/// [`Error::Storage`] if the backup cannot be used or the data path cannot be written,
/// [`Error::Membership`] if the data path has a member's data or the plan is inconsistent.
pub fn restore<R: Read>(backup: BackupReader<R>, plan: &RestorePlan) -> Result<RestoreSummary> {
    if !plan.members.contains_key(&plan.name) {
        let reason = format!("no member of the new cluster is called {:?}", plan.name);
        return Err(Error::Membership(reason));
    }
    check_unused(&plan.data_path)?;
    let origin = backup.origin().clone();
    let mut decoded = backup.load()?;
    decoded.db.remove_all_nsqds()?;
    let applied_state = AppliedState::decode(&decoded.applied_state)?;
    let last = applied_state
        .last_applied
        .filter(|last| last.index == origin.index)
        .ok_or_else(|| {
            Error::Membership("the backup's header names a different log entry".into())
        })?;
    let first_id = first_unused_id(&applied_state.membership, &decoded.db);
    let new_cluster = NewCluster::derive(&origin, first_id, plan)?;
    let id = new_cluster.id_of(&plan.name)?;
    let store = Store::open(&plan.data_path)?;
    // A repeated restore derives the same ids, so a record about the earlier one would count against this one.
    rollback_file::remove(&plan.data_path)?;
    let voters = new_cluster.members.keys().copied().collect();
    let membership = Membership::new(vec![voters], new_cluster.members.clone());
    initialize_data_path(&store, &decoded.db, last, membership, id)?;
    store.close()?;
    let instance = new_cluster.members.get(&id).map_or(0, |node| node.instance);
    IdentityFile::new(&plan.data_path).save(&Identity {
        instance,
        name: plan.name.clone(),
        incarnation: 0,
        membership: Some(OwnMembership {
            cluster: new_cluster.cluster,
            id,
            // A member that has begun alone opens no peer port unless it is configured to.
            initial_members: Some(new_cluster.members.clone()).filter(|members| members.len() == 1),
        }),
    })?;
    Ok(RestoreSummary {
        cluster: format!("{:032x}", new_cluster.cluster),
        id,
        index: last.index,
        totals: decoded.db.totals(),
    })
}

/// The lowest node id that no member of the old cluster has ever had. The registry also knows the removed members.
pub(super) fn first_unused_id(membership: &StoredMembership, db: &RegistrationDb) -> MemberId {
    let used = membership
        .nodes()
        .map(|(id, _)| *id)
        .chain(db.max_member_id());
    used.max().map_or(1, |last| last + 1)
}

/// Fills a new data path: writes a vote, the tables, a snapshot file, and a log that begins after it, in this
/// order.
pub(crate) fn initialize_data_path(
    store: &Store,
    db: &RegistrationDb,
    last: LogId,
    membership: Membership<MemberId, PeerNode>,
    id: MemberId,
) -> Result<()> {
    let log = store.log();
    // The vote comes first: a data path with a vote but no identity is refused, should the restore
    // be interrupted. Like every vote, it has a later term than the log.
    log.save_vote(StoredVote {
        term: last.leader_id.term.saturating_add(1),
        node_id: id,
        committed: false,
    })?;
    let applied_state = AppliedState {
        last_applied: Some(last),
        membership: StoredMembership::new(Some(last), membership),
    };
    let applied_state = applied_state.encode()?;
    let checkpoint = store.checkpoint();
    checkpoint.install(db, &applied_state)?;
    if let Some(frozen) = checkpoint.freeze(db, &applied_state)? {
        frozen.write_snapshot(&store.snapshots(), last.index)?;
    }
    Ok(log.purge(last.index, &encode("a purge point", &last)?)?)
}

impl NewCluster {
    fn derive(origin: &BackupOrigin, first_id: MemberId, plan: &RestorePlan) -> Result<NewCluster> {
        let members: BTreeMap<MemberId, _> = (first_id..).zip(&plan.members).collect();
        let seed = encode("a new cluster", &(origin, &members, &plan.token))?;
        let cluster = row_hash(b"cluster", &seed);
        if cluster == origin.cluster {
            let reason = "the new cluster would have the same id as the old one: specify a different --token";
            return Err(Error::Membership(reason.into()));
        }
        let members = members.into_iter().map(|(id, (name, address))| {
            let instance = row_hash(&cluster.to_be_bytes(), name.as_bytes());
            let node = PeerNode {
                name: name.clone(),
                address: address.clone(),
                instance,
            };
            (id, node)
        });
        Ok(NewCluster {
            cluster,
            members: members.collect(),
        })
    }

    fn id_of(&self, name: &str) -> Result<MemberId> {
        let mut members = self.members.iter();
        let own = members.find(|(_, node)| node.name == name);
        let lost = || raftlookupd_storage::Error::invariant("a member of the plan was lost");
        Ok(own.map(|(id, _)| *id).ok_or_else(lost)?)
    }
}

/// Refuses a data path with a member's data, so that nothing is ever overwritten. Other files do not matter.
fn check_unused(data_path: &Path) -> Result<()> {
    let found = own_files::list_existing(data_path)?;
    if found.is_empty() {
        return Ok(());
    }
    let (display_path, found) = (data_path.display(), found.join(", "));
    Err(Error::Membership(format!(
        "{display_path} is not empty, but has the data of a member ({found}): use another --data-path, or set that \
         data aside with `raftlookupd recover --data-path={display_path} --set-aside`"
    )))
}

#[cfg(test)]
mod tests {
    //! Tests that the members of a restored cluster agree, in a model with random clusters.

    use std::collections::BTreeSet;

    use raftlookupd_storage::backup::encode_header;
    use raftlookupd_storage::event::{Event, Proposal};
    use rand::rngs::StdRng;
    use rand::seq::IndexedRandom;
    use rand::{Rng, SeedableRng};

    use super::*;
    use crate::offline::tests::nsqd_with_channel;
    use crate::tests::fixtures::{first_batch, node};
    use crate::types::LeaderId;

    const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];

    fn random_origin(random: &mut StdRng) -> BackupOrigin {
        BackupOrigin {
            cluster: random.random(),
            member: "a".into(),
            index: 50,
            term: random.random_range(1..9),
            state_hash: random.random(),
            taken_at: random.random(),
            stale: false,
        }
    }

    fn plan(random: &mut StdRng) -> RestorePlan {
        let mut members = BTreeMap::new();
        for _ in 0..random.random_range(1..6) {
            let name = NAMES.choose(random).unwrap();
            members.insert(name.to_string(), format!("new-{name}:4162"));
        }
        RestorePlan {
            data_path: PathBuf::new(),
            name: members.first_key_value().unwrap().0.clone(),
            members,
            token: String::new(),
        }
    }

    fn derive_cluster(origin: &BackupOrigin, plan: &RestorePlan) -> NewCluster {
        NewCluster::derive(origin, 4, plan).unwrap()
    }

    #[test]
    fn all_members_derive_the_same_cluster() {
        for seed in 0..200 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (origin, plan) = (random_origin(random), plan(random));
            let derived = derive_cluster(&origin, &plan);
            assert_ne!(derived.cluster, origin.cluster);
            let named: BTreeMap<&str, (&MemberId, &PeerNode)> = derived
                .members
                .iter()
                .map(|(id, node)| (node.name.as_str(), (id, node)))
                .collect();
            assert!(named.keys().eq(plan.members.keys()), "seed {seed}");
            assert_eq!(named.len(), derived.members.len(), "seed {seed}");
            let mut instances = BTreeSet::new();
            for (name, (id, node)) in named {
                // Each member derives the same.
                let here = RestorePlan {
                    name: name.into(),
                    data_path: format!("/data/{name}").into(),
                    ..plan.clone()
                };
                assert_eq!(derive_cluster(&origin, &here), derived, "seed {seed}");
                assert_eq!(derived.id_of(name).unwrap(), *id);
                assert_eq!(node.address, plan.members[name]);
                assert!(instances.insert(node.instance), "seed {seed}");
            }
        }
    }

    #[test]
    fn any_difference_makes_another_cluster() {
        for seed in 0..200 {
            let random = &mut StdRng::seed_from_u64(seed);
            let (origin, plan) = (random_origin(random), plan(random));
            let derived = derive_cluster(&origin, &plan);
            let (mut token, mut moved, mut fewer) = (plan.clone(), plan.clone(), plan.clone());
            token.token = "again".into();
            moved
                .members
                .insert(plan.name.clone(), "elsewhere:1".into());
            fewer.members.insert("z".into(), "z:1".into());
            let mut later = origin.clone();
            later.taken_at = later.taken_at.wrapping_add(1);
            let others = [
                derive_cluster(&origin, &token),
                derive_cluster(&origin, &moved),
                derive_cluster(&origin, &fewer),
                derive_cluster(&later, &plan),
            ];
            for other in others {
                assert_ne!(other.cluster, derived.cluster, "seed {seed}");
            }
        }
    }

    #[test]
    fn nothing_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        assert!(check_unused(&dir.path().join("missing")).is_ok());
        // A new disk has this directory, and nsqd its files.
        std::fs::create_dir(dir.path().join("lost+found")).unwrap();
        std::fs::write(dir.path().join("nsqd.dat"), "").unwrap();
        assert!(check_unused(dir.path()).is_ok());
        std::fs::write(dir.path().join("identity"), "").unwrap();
        let error = check_unused(dir.path()).unwrap_err().to_string();
        assert!(error.contains("the data of a member (identity)"), "{error}");
    }

    #[test]
    fn a_wrong_name_or_header_is_refused_before_anything_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let random = &mut StdRng::seed_from_u64(0);
        let (store, db) = (
            Store::open(&dir.path().join("old")).unwrap(),
            RegistrationDb::default(),
        );
        let last = LogId::new(LeaderId::new(1, 1), 50);
        initialize_data_path(&store, &db, last, Membership::default(), 1).unwrap();
        let (mut origin, mut plan) = (random_origin(random), plan(random));
        plan.data_path = dir.path().join("new");
        let listed = plan.name.clone();
        let mut restore_as = |name: &str, index| {
            let (snapshot, header) = store.snapshots().open_checked(last.index).unwrap();
            (origin.index, origin.state_hash) = (index, header.state_hash);
            let header = encode_header("", &origin, snapshot.metadata().unwrap().len()).unwrap();
            plan.name = name.into();
            restore(
                BackupReader::open(header.chain(snapshot), dir.path()).unwrap(),
                &plan,
            )
        };
        for (name, index, cause) in [
            ("z", 50, "no member of the new cluster is called"),
            (&listed, 51, "names a different log entry"),
        ] {
            let error = restore_as(name, index).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
            assert!(!dir.path().join("new").exists());
        }
        restore_as(&listed, 50).unwrap();
    }

    /// A backup at entry 50 of term 3, with m1 to m3 in its membership. Member 1 has an nsqd with a channel. The
    /// registry has recorded the removals of members 3 and 5.
    fn backup_with_removed_members() -> Vec<u8> {
        let mut db = RegistrationDb::new();
        let proposal = Proposal {
            batches: vec![first_batch(6, nsqd_with_channel())],
            leader_events: [3, 5].map(|member| Event::RemoveMember { member }).into(),
        };
        db.apply(&proposal).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let members = BTreeMap::from([1, 2, 3].map(|id| (id, node(id))));
        let membership = Membership::new(vec![[1, 2, 3].into()], members);
        let last = LogId::new(LeaderId::new(3, 1), 50);
        initialize_data_path(&store, &db, last, membership, 1).unwrap();
        let origin = BackupOrigin {
            cluster: 7,
            member: "m1".into(),
            index: 50,
            term: 3,
            state_hash: db.state_hash(),
            taken_at: 1,
            stale: false,
        };
        let (mut snapshot, _) = store.snapshots().open_checked(50).unwrap();
        let mut backup = encode_header("", &origin, snapshot.metadata().unwrap().len()).unwrap();
        snapshot.read_to_end(&mut backup).unwrap();
        backup
    }

    /// Restores one member of a cluster of m1, m3 and n.
    fn restore_member(backup: &[u8], data_path: &Path, name: &str) -> Result<RestoreSummary> {
        let plan = RestorePlan {
            data_path: data_path.into(),
            name: name.into(),
            members: ["m1", "m3", "n"]
                .map(|name| (name.into(), format!("{name}:4162")))
                .into(),
            token: String::new(),
        };
        restore(BackupReader::open(backup, data_path).unwrap(), &plan)
    }

    #[test]
    fn all_members_get_unused_ids_and_the_same_registry_without_nsqds() {
        let backup = backup_with_removed_members();
        let mut hashes = BTreeSet::new();
        for (name, id) in [("m1", 6), ("m3", 7), ("n", 8)] {
            let dir = tempfile::tempdir().unwrap();
            let restored = restore_member(&backup, dir.path(), name).unwrap();
            assert_eq!(restored.id, id);
            let Totals {
                topics,
                channels,
                producers,
                ..
            } = restored.totals;
            assert_eq!((topics, channels, producers), (1, 1, 0));
            let store = Store::open(dir.path()).unwrap();
            hashes.insert(store.snapshots().open_checked(50).unwrap().1.state_hash);
        }
        assert_eq!(hashes.len(), 1);
    }

    #[test]
    fn a_restored_member_continues_after_the_backup_and_is_not_restored_again() {
        let (backup, dir) = (backup_with_removed_members(), tempfile::tempdir().unwrap());
        let rollback = dir.path().join(own_files::ROLLBACK_FILE);
        std::fs::write(&rollback, "").unwrap();
        restore_member(&backup, dir.path(), "m1").unwrap();
        assert!(!rollback.exists());
        let error = restore_member(&backup, dir.path(), "n").unwrap_err();
        assert!(error.to_string().contains("is not empty"), "{error}");

        let (_, identity) = IdentityFile::read(dir.path()).unwrap();
        let own = identity.membership.unwrap();
        assert_eq!((own.id, identity.incarnation), (6, 0));
        assert_ne!(own.cluster, 7);
        let store = Store::open(dir.path()).unwrap();
        assert_eq!(store.log().vote().unwrap().unwrap().term, 4);
        assert_eq!(store.log().purged_index(), Some(50));
        let (_, header) = store.snapshots().open_checked(50).unwrap();
        let membership = AppliedState::decode(&header.applied_state)
            .unwrap()
            .membership;
        assert_eq!(Vec::from_iter(membership.voter_ids()), [6, 7, 8]);
        let recorded = membership.membership().get_node(&6).unwrap();
        assert_eq!(recorded.instance, identity.instance);
    }
}
