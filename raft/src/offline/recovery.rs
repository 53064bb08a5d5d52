//! Inspects a data path that is not in use, and makes a new cluster from it after a lost quorum.
//!
//! The new cluster has a different id, so that the remaining members of the old cluster can never take part in it. Its
//! only member keeps its whole log, so every acknowledged write that this member had received survives. The other
//! members must be added again, with empty data paths.
//!
//! As after a [restore](super::restore), the new cluster lists no nsqd until that nsqd connects. The log therefore goes on
//! with the removal of all old members, and the member gets a new node id.
//!
//! This is also the way to upgrade a cluster whose data paths must be converted (`legacy`).

pub(crate) mod legacy;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use openraft::{EntryPayload, Membership, StoredMembership as Stored};
use raftlookupd_storage::data_dir::{FORMAT_FILE, Store};
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::event::{Event, Proposal};
use raftlookupd_storage::fs::durable::disk_space;
use raftlookupd_storage::registry::db::{RegistrationDb, Totals};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use raftlookupd_storage::wal::{RaftLog, StoredVote};
use tokio::sync::oneshot;

use crate::cluster_state::identity::{self, Identity, IdentityFile};
use crate::cluster_state::rollback_file;
use crate::consensus::data_path;
use crate::consensus::log_store::LogStore;
use crate::consensus::state_machine::StateMachine;
use crate::error::{Error, Result};
use crate::offline::restore::first_unused_id;
use crate::peer::verifier;
use crate::types::{Entry, LeaderId, LogId, PeerNode, StoredMembership};
use legacy::LegacyMember;

/// The contents of a data path.
#[derive(Debug, Clone)]
pub struct DataPathInfo {
    /// The data path.
    pub data_path: PathBuf,
    /// The member's name.
    pub name: String,
    /// The cluster's id (32 hexadecimal digits) and the member's node id in it; `None` if it
    /// belongs to no cluster.
    pub cluster_node_id: Option<(String, MemberId)>,
    /// The members as far as this one knew, by node id: name, address, and whether it votes.
    pub members: BTreeMap<MemberId, (String, String, bool)>,
    /// Term and index of the last log entry.
    pub last_entry: (u64, u64),
    /// The last term in which the member has voted.
    pub vote_term: u64,
    /// The size of the registry once the whole log is applied.
    pub totals: Totals,
    /// The time of the last batch in the log, by the cluster's clock. File times are less reliable, because a copy is
    /// newer than its contents.
    pub last_change: Option<UnixMillis>,
    /// The members that have told this one that its data path is an older copy.
    pub newer_members: Vec<String>,
}

/// A member as its data path describes it.
struct StoredMember {
    identity: Identity,
    /// The newest membership in the log.
    membership: StoredMembership,
    last_log_id: Option<LogId>,
    vote_term: u64,
    /// The node id that the member gets in a new cluster.
    unused_id: MemberId,
    totals: Totals,
    last_change: Option<UnixMillis>,
}

/// Reads the contents of a data path.
///
/// # Errors
/// [`Error::Membership`] if there is no member in it, [`Error::Storage`] if it is in use or
/// damaged.
pub fn inspect(data_path: &Path) -> Result<DataPathInfo> {
    if let Some(member) = LegacyMember::open(data_path)? {
        return Ok(member.stored_member.info(data_path));
    }
    // The version that wrote the data may still be needed.
    let (store, state_machine, _, member) = open_member(data_path, StateMachine::load_read_only)?;
    drop(state_machine);
    store.close()?;
    Ok(member.info(data_path))
}

/// Makes the member the only one of a new cluster. If interrupted, the call can be repeated. The history dates the
/// change at `now`.
///
/// # Errors
/// The errors of [`inspect`], and [`Error::Membership`] if the member never belonged to a cluster.
pub async fn force_new_cluster(data_path: &Path, now: UnixMillis) -> Result<DataPathInfo> {
    if let Some(mut member) = LegacyMember::open(data_path)? {
        member.stored_member.reset_to_single_member(data_path)?;
        member.registry.remove_all_nsqds()?;
        member.convert()?;
        return inspect(data_path);
    }
    let (store, state_machine, file, mut stored_member) =
        open_member(data_path, StateMachine::load)?;
    let removal = state_machine.state().write(|db| remove_members(db, now))?;
    drop(state_machine);
    check_space(data_path, REQUIRED_FREE_BYTES)?;
    let id = stored_member.reset_to_single_member(data_path)?;
    // The old cluster's id is replaced first: from here on, this member cannot vote there.
    file.save(&stored_member.identity)?;
    verifier::clear_known_peers(data_path)?;
    rollback_file::remove(data_path)?;
    // After interrupted relearning, it would forbid a vote for this log. No peer of the new cluster knows it.
    identity::remove_boot_history(data_path)?;
    let log = store.log();
    let (last_term, next) = stored_member.last_log_id.map_or((0, 0), |last| {
        (last.leader_id.term, last.index.saturating_add(1))
    });
    let term = last_term.max(stored_member.vote_term).saturating_add(1);
    log.save_vote(StoredVote {
        term,
        node_id: id,
        committed: false,
    })?;
    let alone = stored_member.membership.membership().clone();
    let log_id = |index| LogId::new(LeaderId::new(term, id), index);
    let entries = [
        Entry {
            log_id: log_id(next),
            payload: EntryPayload::Membership(alone),
        },
        Entry {
            log_id: log_id(next + 1),
            payload: EntryPayload::Normal(removal.into()),
        },
    ];
    append(&log, &entries).await?;
    // The only voter has both entries. Unless a start applies them at once, it could serve the old nsqds for a moment.
    log.save_committed(&encode("a commit point", &Some(log_id(next + 1)))?)?;
    // The data path stays locked while any handle exists.
    drop(log);
    store.close()?;
    inspect(data_path)
}

/// Removes all members, with their nsqds, from the registry in memory. Returns the proposal that does the same.
fn remove_members(
    db: &mut RegistrationDb,
    now: UnixMillis,
) -> raftlookupd_storage::Result<Proposal> {
    let proposal_of = |leader_events| Proposal {
        batches: Vec::new(),
        leader_events,
    };
    // The history dates a removal by the last tick. This one ages no name, and the first leader sets the retention again.
    let mut events = vec![Event::ClockTick {
        at: now,
        max_elapsed_ms: 0,
        retention_ms: 0,
    }];
    events.extend(
        db.current_members()
            .map(|member| Event::RemoveMember { member }),
    );
    db.apply(&proposal_of(events.clone()))?;
    while db.needs_sweep() {
        db.apply(&proposal_of(vec![Event::Sweep]))?;
        events.push(Event::Sweep);
    }
    Ok(proposal_of(events))
}

/// Appends entries, and waits until they are durable.
async fn append(log: &RaftLog, entries: &[Entry]) -> Result<()> {
    let mut encoded = Vec::new();
    for entry in entries {
        encoded.push((entry.log_id.index, encode("a log entry", entry)?));
    }
    let (done, synced) = oneshot::channel();
    log.append(encoded, move |outcome| {
        // Only this function waits.
        let _ = done.send(outcome);
    })?;
    let synced = synced.await.map_err(|error| error.to_string());
    synced
        .and_then(|outcome| outcome.map_err(|error| error.to_string()))
        .map_err(Error::StorageFailed)
}

impl StoredMember {
    fn info(&self, data_path: &Path) -> DataPathInfo {
        let voters: Vec<MemberId> = self.membership.voter_ids().collect();
        let members = self.membership.nodes().map(|(id, node)| {
            let votes = voters.contains(id);
            (*id, (node.name.clone(), node.address.clone(), votes))
        });
        let cluster_node_id = self.identity.membership.as_ref();
        let last = self
            .last_log_id
            .map(|last| (last.leader_id.term, last.index));
        DataPathInfo {
            data_path: data_path.to_path_buf(),
            name: self.identity.name.clone(),
            cluster_node_id: cluster_node_id.map(|own| (format!("{:032x}", own.cluster), own.id)),
            members: members.collect(),
            last_entry: last.unwrap_or_default(),
            vote_term: self.vote_term,
            totals: self.totals,
            last_change: self.last_change,
            newer_members: self.newer_members(data_path),
        }
    }

    /// The witnesses of a stored rollback. A damaged record must not prevent the recovery, which removes it.
    fn newer_members(&self, data_path: &Path) -> Vec<String> {
        let cluster = self.identity.membership.as_ref().map(|own| own.cluster);
        let stored = rollback_file::load(data_path).ok().flatten();
        let own = stored.filter(|stored| stored.is_about(cluster, self.identity.instance));
        let records = own
            .into_iter()
            .flat_map(|stored| stored.records.into_values());
        records.map(|witness| witness.name).collect()
    }

    /// Records the state of the registry after the whole log is applied.
    fn record_registry(&mut self, db: &RegistrationDb) {
        self.totals = db.totals();
        self.unused_id = first_unused_id(&self.membership, db);
    }

    /// Makes the member the only one of a cluster of its own. Returns its node id.
    fn reset_to_single_member(&mut self, data_path: &Path) -> Result<MemberId> {
        let Some(own) = &mut self.identity.membership else {
            let why = "its member never belonged to a cluster";
            return Err(unrecoverable_error(data_path, why));
        };
        // An interrupted call has changed the node id, but not the instance.
        let mut nodes = self.membership.nodes().map(|(_, node)| node);
        let known = nodes.find(|node| node.instance == self.identity.instance);
        let node = known.cloned().unwrap_or_else(|| PeerNode {
            name: self.identity.name.clone(),
            address: String::new(),
            instance: self.identity.instance,
        });
        drop(nodes);
        own.id = self.unused_id;
        own.cluster = rand::random();
        let nodes = BTreeMap::from([(own.id, node)]);
        // A member that has begun alone opens no peer port unless it is configured to.
        own.initial_members = Some(nodes.clone());
        let alone = Membership::new(vec![[own.id].into()], nodes);
        self.membership = Stored::new(None, alone);
        Ok(own.id)
    }
}

/// Opens a data path exclusively, and reads its member. The registry in memory has the whole log applied.
fn open_member(
    data_path: &Path,
    load: fn(&Store, &LogStore) -> raftlookupd_storage::Result<StateMachine>,
) -> Result<(Store, StateMachine, IdentityFile, StoredMember)> {
    let exists = |name: &str| data_path.join(name).exists();
    if !exists(identity::FILE_NAME) || !exists(FORMAT_FILE) {
        let why = "it does not contain a complete member";
        return Err(unrecoverable_error(data_path, why));
    }
    let store = data_path::open(data_path)?;
    let (file, identity) = IdentityFile::read(data_path)?;
    let log = LogStore::new(store.log());
    let state_machine = load(&store, &log)?;
    let mut stored_member = StoredMember {
        identity,
        membership: state_machine.membership(),
        last_log_id: state_machine.state().applied_log_id(),
        vote_term: store.log().vote()?.map_or(0, |vote| vote.term),
        unused_id: 0,
        totals: Totals::default(),
        last_change: None,
    };
    replay(&store, &state_machine, &mut stored_member)?;
    state_machine
        .state()
        .read(|db| stored_member.record_registry(db));
    Ok((store, state_machine, file, stored_member))
}

/// Applies the rest of the log to the registry in memory, since the tables lag behind it.
fn replay(
    store: &Store,
    state_machine: &StateMachine,
    stored_member: &mut StoredMember,
) -> Result<()> {
    const MAX_READ_BYTES: usize = 8 << 20;
    let log = store.log();
    let purged: Option<LogId> = match log.purge_point()? {
        Some((_, point)) => Some(decode("a purge point", &point)?),
        None => None,
    };
    let applied = stored_member.last_log_id;
    stored_member.last_log_id = applied.max(purged);
    let mut next = purged.map_or(0, |purged| purged.index.saturating_add(1));
    loop {
        let entries = log.read(next, u64::MAX, MAX_READ_BYTES)?;
        if entries.is_empty() {
            return Ok(());
        }
        for (index, bytes) in entries {
            let entry: Entry = decode("a log entry", &bytes)?;
            stored_member.last_log_id = stored_member.last_log_id.max(Some(entry.log_id));
            next = index.saturating_add(1);
            match entry.payload {
                EntryPayload::Membership(changed) => {
                    stored_member.membership = Stored::new(Some(entry.log_id), changed);
                }
                EntryPayload::Normal(proposal) => {
                    let times = proposal.batches.iter().map(|batch| batch.at);
                    stored_member.last_change = stored_member.last_change.max(times.max());
                    if Some(entry.log_id) > applied {
                        state_machine.state().write(|db| db.apply(&proposal))?;
                    }
                }
                EntryPayload::Blank => {}
            }
        }
    }
}

/// Free bytes that the records of a new cluster may need: the log grows in steps of a megabyte.
const REQUIRED_FREE_BYTES: u64 = 4 << 20;

/// Refuses a full disk before anything is changed. A member that has left its old cluster but not created the new one
/// cannot start.
fn check_space(data_path: &Path, needed: u64) -> Result<()> {
    let free = disk_space(data_path)?.free_bytes;
    if free >= needed {
        return Ok(());
    }
    Err(Error::Membership(format!(
        "the disk of {} has {free} bytes free, and this needs {needed}. Free some space, and repeat the command. \
         Nothing was changed",
        data_path.display()
    )))
}

fn unrecoverable_error(data_path: &Path, why: &str) -> Error {
    Error::Membership(format!(
        "{} cannot be recovered: {why}. Give the --data-path of a stopped member",
        data_path.display()
    ))
}

#[cfg(test)]
mod tests {
    //! Tests making a new cluster from data paths that were written without a process.

    use raftlookupd_storage::record_file::RecordFile;
    use raftlookupd_storage::registry::history::Action;

    use super::*;
    use crate::cluster_state::identity::OwnMembership;
    use crate::offline::tests::nsqd_with_channel;
    use crate::peer::identity::boot_history::PeerRecord;
    use crate::peer::identity::rollback::WitnessRecord;
    use crate::peer::message::LogInfo;
    use crate::tests::fixtures::{first_batch, load_verifier, node, verify_new_process};

    const NOW: UnixMillis = 1_000_000;

    /// Writes the data path of a member that belongs to a cluster of three, with an nsqd and this event in its log.
    async fn write(data_path: &Path, id: MemberId, event: Event) {
        let store = Store::open(data_path).unwrap();
        let members = [1, 2, 3].map(|id| (id, node(id)));
        let membership = Membership::new(vec![[1, 2, 3].into()], BTreeMap::from(members));
        let proposal = Proposal {
            batches: vec![first_batch(1, nsqd_with_channel())],
            leader_events: vec![event],
        };
        let payloads = [
            EntryPayload::Membership(membership),
            EntryPayload::Normal(proposal.into()),
        ];
        let entries = (0..).zip(payloads).map(|(index, payload)| {
            let log_id = LogId::new(LeaderId::new(1, 1), index);
            Entry { log_id, payload }
        });
        append(&store.log(), &Vec::from_iter(entries))
            .await
            .unwrap();
        store.close().unwrap();
        let identity = Identity {
            instance: node(id).instance,
            name: node(id).name,
            incarnation: 1,
            membership: Some(OwnMembership {
                cluster: 7,
                id,
                initial_members: None,
            }),
        };
        IdentityFile::new(data_path).save(&identity).unwrap();
    }

    #[tokio::test]
    async fn the_member_gets_an_unused_id_and_keeps_its_address_also_at_a_repetition() {
        for (removed, expected) in [(2, 4), (8, 9)] {
            let dir = tempfile::tempdir().unwrap();
            write(dir.path(), 3, Event::RemoveMember { member: removed }).await;
            for expected in [expected, expected + 1] {
                let contents = force_new_cluster(dir.path(), NOW).await.unwrap();
                let (cluster, id) = contents.cluster_node_id.unwrap();
                assert_ne!(cluster, format!("{:032x}", 7));
                assert_eq!(id, expected);
                let PeerNode { name, address, .. } = node(3);
                assert_eq!(contents.members, [(id, (name, address, true))].into());
            }
        }
    }

    #[tokio::test]
    async fn a_member_that_was_relearning_may_vote_for_its_own_log() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3, Event::Sweep).await;
        let newer = LogInfo {
            term: 9,
            last_log_id: Some(LogId::new(LeaderId::new(20, 1), 50)),
            voters: Vec::new(),
        };
        let store = Store::open(dir.path()).unwrap();
        identity::relearn(&store, 3, &[], &[newer]).unwrap();
        store.close().unwrap();
        let (term, index) = force_new_cluster(dir.path(), NOW).await.unwrap().last_entry;
        let own_log = LogId::new(LeaderId::new(term, 4), index);
        let store = Store::open(dir.path()).unwrap();
        assert!(
            identity::record_boot(&store, 1)
                .unwrap()
                .may_vote_for(Some(own_log))
        );
    }

    #[tokio::test]
    async fn the_nsqds_are_removed_before_the_first_start_and_at_the_time_of_the_recovery() {
        let dir = tempfile::tempdir().unwrap();
        let tick = Event::ClockTick {
            at: 5,
            max_elapsed_ms: 0,
            retention_ms: 0,
        };
        write(dir.path(), 3, tick).await;
        assert_eq!(inspect(dir.path()).unwrap().totals.producers, 1);
        let contents = force_new_cluster(dir.path(), NOW).await.unwrap();
        let Totals {
            topics,
            channels,
            producers,
            ..
        } = contents.totals;
        assert_eq!((topics, channels, producers), (1, 1, 0));

        let (store, state_machine, ..) =
            open_member(dir.path(), StateMachine::load_read_only).unwrap();
        let committed = store.log().committed().unwrap().unwrap();
        let committed: Option<LogId> = decode("a commit point", &committed).unwrap();
        assert_eq!(committed.unwrap().index, contents.last_entry.1);
        let (history, _) = state_machine
            .state()
            .read(|db| db.history(&Default::default(), 1));
        let (_, last) = &history[0];
        assert_eq!((last.action, last.at), (Action::Removed, NOW));
    }

    #[test]
    fn a_full_disk_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        check_space(dir.path(), 1).unwrap();
        let error = check_space(dir.path(), u64::MAX).unwrap_err().to_string();
        assert!(error.ends_with("Nothing was changed"), "{error}");
    }

    #[tokio::test]
    async fn a_member_that_has_never_joined_does_not_become_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3, Event::Sweep).await;
        let (file, mut identity) = IdentityFile::read(dir.path()).unwrap();
        identity.membership = None;
        file.save(&identity).unwrap();
        let error = force_new_cluster(dir.path(), NOW)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("never belonged to a cluster"), "{error}");
        let contents = inspect(dir.path()).unwrap();
        assert_eq!(
            (contents.cluster_node_id, contents.last_entry),
            (None, (1, 1))
        );
    }

    #[tokio::test]
    async fn a_new_cluster_begins_in_a_new_term_and_knows_no_old_member() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3, Event::Sweep).await;
        let vote = StoredVote {
            term: 8,
            node_id: 2,
            committed: false,
        };
        Store::open(dir.path())
            .unwrap()
            .log()
            .save_vote(vote)
            .unwrap();
        let (file, mut identity) = IdentityFile::read(dir.path()).unwrap();
        identity.membership.as_mut().unwrap().initial_members = Some([(2, node(2))].into());
        file.save(&identity).unwrap();
        let load_peers = || load_verifier(3, dir.path());
        verify_new_process(&load_peers(), 2).await;
        let rollback = dir
            .path()
            .join(raftlookupd_storage::own_files::ROLLBACK_FILE);
        std::fs::write(&rollback, "").unwrap();

        let contents = force_new_cluster(dir.path(), NOW).await.unwrap();
        assert_eq!((contents.vote_term, contents.last_entry), (9, (9, 3)));
        assert!(load_peers().known_addresses().is_empty() && !rollback.exists());
        assert!(identity::is_single_member(dir.path()).unwrap());
    }

    #[tokio::test]
    async fn an_inspection_names_the_witnesses_of_a_rollback_of_this_data_path() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3, Event::Sweep).await;
        let record = PeerRecord {
            id: 3,
            boot_id: 1,
            watermark: Default::default(),
            incarnation: 1,
        };
        let witness = WitnessRecord {
            name: "m2".into(),
            record,
        };
        for (cluster, expected) in [(7, &["m2"][..]), (8, &[])] {
            let rollback = rollback_file::StoredRollback {
                cluster,
                instance: node(3).instance,
                records: [(2, witness.clone())].into(),
            };
            rollback_file::save(dir.path(), &rollback).unwrap();
            assert_eq!(inspect(dir.path()).unwrap().newer_members, expected);
        }
    }

    #[tokio::test]
    async fn an_inspection_does_not_raise_the_format() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), 3, Event::Sweep).await;
        let format = RecordFile::new(dir.path().join(FORMAT_FILE));
        format.save(&8_u32.to_be_bytes()).unwrap();
        inspect(dir.path()).unwrap();
        assert_eq!(format.load().unwrap().unwrap(), 8_u32.to_be_bytes());
    }
}
