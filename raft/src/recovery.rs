//! Inspects a data path that is not in use, and makes a new cluster from it after a lost quorum.
//!
//! The new cluster has a different id, so that the remaining members of the old cluster can never take part in it. Its
//! only member keeps its whole log, so every acknowledged write that this member had received survives. The member
//! keeps its node id, unless it was being removed. The other members must be added again, with empty data paths.
//!
//! This is also the way to upgrade a cluster whose data paths must be converted (`format_3`).

pub(crate) mod format_3;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use openraft::{EntryPayload, Membership, StoredMembership as Stored};
use raftlookupd_storage::disk::fs::disk_space;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::log::StoredVote;
use raftlookupd_storage::registry::db::{RegistrationDb, Totals};
use raftlookupd_storage::registry::values::{MemberId, UnixMillis};
use raftlookupd_storage::store::{FORMAT_FILE, Store};
use tokio::sync::oneshot;

use crate::cluster::identity::{self, Identity, IdentityFile};
use crate::consensus::data_path;
use crate::consensus::log_store::LogStore;
use crate::consensus::state_machine::StateMachine;
use crate::error::{Error, Result};
use crate::peer::speakers;
use crate::types::{Entry, LeaderId, LogId, PeerNode, StoredMembership};
use format_3::Member3;

/// The contents of a data path.
#[derive(Debug, Clone)]
pub struct Contents {
    /// The data path.
    pub data_path: PathBuf,
    /// The member's name.
    pub name: String,
    /// The cluster's id (32 hexadecimal digits) and the member's node id in it; `None` if it
    /// belongs to no cluster.
    pub place: Option<(String, MemberId)>,
    /// The members as far as this one knew, by node id: name, address, and whether it votes.
    pub members: BTreeMap<MemberId, (String, String, bool)>,
    /// Term and index of the last log entry.
    pub last: (u64, u64),
    /// The last term in which the member has voted.
    pub voted_in: u64,
    /// The size of the registry once the whole log is applied.
    pub totals: Totals,
    /// The time of the last batch in the log, by the cluster's clock. File times are less reliable, because a copy is
    /// newer than its contents.
    pub last_change: Option<UnixMillis>,
}

/// A member as its data path describes it.
struct Found {
    identity: Identity,
    /// The newest membership in the log.
    membership: StoredMembership,
    last: Option<LogId>,
    voted_in: u64,
    /// A new node id for the member if the registry has recorded its removal, and so refuses its batches.
    usable_id: Option<MemberId>,
    totals: Totals,
    last_change: Option<UnixMillis>,
}

/// A data path that this process has opened exclusively.
struct Offline {
    store: Store,
    file: IdentityFile,
    found: Found,
}

/// Reads the contents of a data path.
///
/// # Errors
/// [`Error::Membership`] if there is no member in it, [`Error::Storage`] if it is in use or
/// damaged.
pub fn inspect(data_path: &Path) -> Result<Contents> {
    if let Some(member) = Member3::open(data_path)? {
        return Ok(member.found.contents(data_path));
    }
    // The version that wrote the data may still be needed.
    let offline = Offline::open(data_path, StateMachine::read)?;
    offline.store.close()?;
    Ok(offline.found.contents(data_path))
}

/// Makes the member the only one of a new cluster. If interrupted, the call can be repeated.
///
/// # Errors
/// The errors of [`inspect`], and [`Error::Membership`] if the member never belonged to a cluster.
pub async fn force_new_cluster(data_path: &Path) -> Result<Contents> {
    if let Some(mut member) = Member3::open(data_path)? {
        member.found.leave_cluster(data_path)?;
        member.convert()?;
        return inspect(data_path);
    }
    let Offline {
        store,
        file,
        mut found,
    } = Offline::open(data_path, StateMachine::load)?;
    check_space(data_path, SPACE)?;
    let id = found.leave_cluster(data_path)?;
    // The old cluster's id is replaced first: from here on, this member cannot vote there.
    file.save(&found.identity)?;
    speakers::forget_all(data_path)?;
    let log = store.log();
    let (last_term, next) = found.last.map_or((0, 0), |last| {
        (last.leader_id.term, last.index.saturating_add(1))
    });
    let term = last_term.max(found.voted_in).saturating_add(1);
    log.save_vote(StoredVote {
        term,
        node_id: id,
        committed: false,
    })?;
    let alone = found.membership.membership().clone();
    let entry = Entry {
        log_id: LogId::new(LeaderId::new(term, id), next),
        payload: EntryPayload::Membership(alone),
    };
    let (done, synced) = oneshot::channel();
    let bytes = encode("a log entry", &entry)?;
    log.append(vec![(next, bytes)], move |outcome| {
        // Only this function waits.
        let _ = done.send(outcome);
    })?;
    let synced = synced.await.map_err(|error| error.to_string());
    synced
        .and_then(|outcome| outcome.map_err(|error| error.to_string()))
        .map_err(Error::StorageFailed)?;
    // The data path stays locked while any handle exists.
    drop(log);
    store.close()?;
    inspect(data_path)
}

impl Found {
    fn contents(&self, data_path: &Path) -> Contents {
        let voters: Vec<MemberId> = self.membership.voter_ids().collect();
        let members = self.membership.nodes().map(|(id, node)| {
            let votes = voters.contains(id);
            (*id, (node.name.clone(), node.address.clone(), votes))
        });
        let place = self.identity.membership.as_ref();
        let last = self.last.map(|last| (last.leader_id.term, last.index));
        Contents {
            data_path: data_path.to_path_buf(),
            name: self.identity.name.clone(),
            place: place.map(|own| (format!("{:032x}", own.cluster), own.id)),
            members: members.collect(),
            last: last.unwrap_or_default(),
            voted_in: self.voted_in,
            totals: self.totals,
            last_change: self.last_change,
        }
    }

    /// Records the state of the registry after the whole log is applied.
    fn note_registry(&mut self, db: &RegistrationDb) {
        self.totals = db.totals();
        let own = self.identity.membership.as_ref();
        let removed = own.filter(|own| db.member(own.id).is_some_and(|row| row.removed));
        self.usable_id = removed.map(|own| {
            let known = self.membership.nodes().map(|(id, _)| *id);
            known.chain(db.max_member_id()).max().unwrap_or(own.id) + 1
        });
    }

    /// Makes the member the only one of a cluster of its own. Returns its node id.
    fn leave_cluster(&mut self, data_path: &Path) -> Result<MemberId> {
        let Some(own) = &mut self.identity.membership else {
            return Err(nothing(data_path, "its member never belonged to a cluster"));
        };
        let known = self.membership.membership().get_node(&own.id);
        let node = known.cloned().unwrap_or_else(|| PeerNode {
            name: self.identity.name.clone(),
            address: String::new(),
            instance: self.identity.instance,
        });
        own.id = self.usable_id.unwrap_or(own.id);
        own.cluster = rand::random();
        own.founding = None;
        let alone = Membership::new(vec![[own.id].into()], BTreeMap::from([(own.id, node)]));
        self.membership = Stored::new(None, alone);
        Ok(own.id)
    }
}

impl Offline {
    fn open(
        data_path: &Path,
        load: fn(&Store, &LogStore) -> raftlookupd_storage::Result<StateMachine>,
    ) -> Result<Offline> {
        let there = |name: &str| data_path.join(name).exists();
        if !there(identity::FILE) || !there(FORMAT_FILE) {
            return Err(nothing(data_path, "it does not contain a complete member"));
        }
        let store = data_path::open(data_path)?;
        let (file, identity) = IdentityFile::read(data_path)?;
        let log = LogStore::new(store.log())?;
        let machine = load(&store, &log)?;
        let mut found = Found {
            identity,
            membership: machine.membership(),
            last: machine.state().applied_log_id(),
            voted_in: store.log().vote()?.map_or(0, |vote| vote.term),
            usable_id: None,
            totals: Totals::default(),
            last_change: None,
        };
        replay(&store, &machine, &mut found)?;
        machine.state().read(|db| found.note_registry(db));
        Ok(Offline { store, file, found })
    }
}

/// Applies the rest of the log to the registry in memory, since the tables lag behind it.
fn replay(store: &Store, machine: &StateMachine, found: &mut Found) -> Result<()> {
    const AT_ONCE: usize = 8 << 20;
    let log = store.log();
    let purged: Option<LogId> = match log.purge_point()? {
        Some((_, point)) => Some(decode("a purge point", &point)?),
        None => None,
    };
    let applied = found.last;
    found.last = applied.max(purged);
    let mut next = purged.map_or(0, |purged| purged.index.saturating_add(1));
    loop {
        let entries = log.read(next, u64::MAX, AT_ONCE)?;
        if entries.is_empty() {
            return Ok(());
        }
        for (index, bytes) in entries {
            let entry: Entry = decode("a log entry", &bytes)?;
            found.last = found.last.max(Some(entry.log_id));
            next = index.saturating_add(1);
            match entry.payload {
                EntryPayload::Membership(changed) => {
                    found.membership = Stored::new(Some(entry.log_id), changed);
                }
                EntryPayload::Normal(proposal) => {
                    let times = proposal.batches.iter().map(|batch| batch.at);
                    found.last_change = found.last_change.max(times.max());
                    if Some(entry.log_id) > applied {
                        machine.state().write(|db| db.apply(&proposal))?;
                    }
                }
                EntryPayload::Blank => {}
            }
        }
    }
}

/// Free bytes that the records of a new cluster may need: the log grows in steps of a megabyte.
const SPACE: u64 = 4 << 20;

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

fn nothing(data_path: &Path, why: &str) -> Error {
    Error::Membership(format!(
        "{} cannot be recovered: {why}. Give the --data-path of a stopped member",
        data_path.display()
    ))
}

#[cfg(test)]
mod tests {
    //! Tests making a new cluster from data paths that were written without a process.

    use raftlookupd_storage::event::{Event, Proposal};

    use super::*;
    use crate::cluster::identity::OwnMembership;

    /// Writes the data path of a member that belongs to a cluster of three, with this event in its log.
    async fn write(data_path: &Path, id: MemberId, event: Event) {
        let store = Store::open(data_path).unwrap();
        let members = [1, 2, 3].map(|id| {
            let node = PeerNode {
                name: format!("m{id}"),
                address: format!("h{id}:4162"),
                instance: id.into(),
            };
            (id, node)
        });
        let membership = Membership::new(vec![[1, 2, 3].into()], BTreeMap::from(members));
        let proposal = Proposal {
            leader_events: vec![event],
            ..Proposal::default()
        };
        let payloads = [
            EntryPayload::Membership(membership),
            EntryPayload::Normal(proposal.into()),
        ];
        let entries = (0..).zip(payloads).map(|(index, payload)| {
            let log_id = LogId::new(LeaderId::new(1, 1), index);
            let entry = Entry { log_id, payload };
            (index, encode("a log entry", &entry).unwrap())
        });
        let (done, synced) = oneshot::channel();
        let appended = store
            .log()
            .append(entries.collect(), |outcome| done.send(outcome).unwrap());
        appended.unwrap();
        synced.await.unwrap().unwrap();
        store.close().unwrap();
        let identity = Identity {
            instance: id.into(),
            name: format!("m{id}"),
            incarnation: 1,
            membership: Some(OwnMembership {
                cluster: 7,
                id,
                founding: None,
            }),
        };
        IdentityFile::at(data_path).save(&identity).unwrap();
    }

    /// The registry refuses the batches of a removed member, so it could never register anything again.
    #[tokio::test]
    async fn a_member_that_was_being_removed_gets_another_id() {
        for (removed, expected) in [(2, 3), (3, 4)] {
            let folder = tempfile::tempdir().unwrap();
            let event = Event::RemoveMember { member: removed };
            write(folder.path(), 3, event).await;
            let contents = force_new_cluster(folder.path()).await.unwrap();
            let (cluster, id) = contents.place.unwrap();
            assert_ne!(cluster, format!("{:032x}", 7));
            assert_eq!(id, expected);
            let members: Vec<_> = contents.members.into_keys().collect();
            assert_eq!(members, [expected]);
        }
    }

    #[test]
    fn a_full_disk_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        check_space(folder.path(), 1).unwrap();
        let error = check_space(folder.path(), u64::MAX)
            .unwrap_err()
            .to_string();
        assert!(error.ends_with("Nothing was changed"), "{error}");
    }
}
