//! Stores a member's identity in a small file of its own, beside the store.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use raftlookupd_storage::data_dir::Store;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::legacy::conversion;
use raftlookupd_storage::own_files;
use raftlookupd_storage::record_file::RecordFile;
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::wal::StoredVote;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::cluster_state::rollback_file;
use crate::config::BootstrapMode;
use crate::error::{Error, Result};
use crate::peer::identity::boot_history::{AckWatermark, BootHistory, PeerRecord};
use crate::peer::identity::handshake::{ClusterNodeId, LocalIdentity};
use crate::peer::message::LogInfo;
use crate::types::{LeaderId, PeerNode};

pub(crate) const FILE_NAME: &str = own_files::IDENTITY_FILE;

/// Names the boot history in error messages.
const BOOT_HISTORY_DESCRIPTION: &str = "the boot history";

/// The identity of the member that owns a data path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    /// Random; chosen when the data path was first used.
    pub(crate) instance: u128,
    /// The operator's name for the member.
    pub(crate) name: String,
    /// Number of the current incarnation on this data path, from 1. Raised at each start of the
    /// process, and when a snapshot replaces the registry.
    pub(crate) incarnation: u64,
    /// The cluster that the member belongs to, if any.
    pub(crate) membership: Option<OwnMembership>,
}

/// A member's cluster and node id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnMembership {
    pub(crate) cluster: u128,
    /// The Raft node id.
    pub(crate) id: MemberId,
    /// The initial members, only at the member that bootstraps the cluster. They are stored because the process may die
    /// before it writes the first log entry. `restore` and `recover` store a cluster of one here too, because that is how
    /// [`is_single_member`] knows it.
    pub(crate) initial_members: Option<BTreeMap<MemberId, PeerNode>>,
}

impl OwnMembership {
    /// The cluster and node id, as sent in the handshake.
    pub(crate) fn cluster_node_id(&self) -> ClusterNodeId {
        ClusterNodeId {
            cluster: self.cluster,
            id: self.id,
        }
    }
}

pub(crate) struct IdentityFile {
    file: RecordFile,
}

/// The incarnation of this member. It changes at each start of the process, and when a snapshot
/// replaces the registry. Stored before anything is proposed under it.
pub(crate) struct IncarnationCounter {
    file: IdentityFile,
    identity: Identity,
    local_identity: Arc<LocalIdentity>,
    current: watch::Sender<u64>,
}

impl IncarnationCounter {
    /// The incarnation begun by this start.
    pub(crate) fn new(
        file: IdentityFile,
        identity: Identity,
        local_identity: Arc<LocalIdentity>,
    ) -> Self {
        let current = watch::Sender::new(identity.incarnation);
        IncarnationCounter {
            file,
            identity,
            local_identity,
            current,
        }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.current.subscribe()
    }

    /// The last incarnation that was begun.
    pub(crate) fn current(&self) -> u64 {
        self.identity.incarnation
    }

    /// Begins the next incarnation, durably. It is later than the one that the registry has recorded.
    pub(crate) fn advance(&mut self, recorded: u64) -> raftlookupd_storage::Result<u64> {
        self.identity.incarnation = self.identity.incarnation.max(recorded) + 1;
        self.file.save(&self.identity)?;
        self.local_identity
            .rollback
            .raise_incarnation(self.identity.incarnation);
        Ok(self.identity.incarnation)
    }

    /// Publishes the current incarnation: batches are proposed under it from now on.
    pub(crate) fn publish(&self) {
        self.current.send_replace(self.identity.incarnation);
    }
}

/// Records this boot, with the watermark that earlier boots have left on disk. The record is durable when this returns,
/// before any peer learns the boot id.
pub(crate) fn record_boot(store: &Store, boot_id: u64) -> raftlookupd_storage::Result<BootHistory> {
    let log = store.log();
    let (file, mut boot_history) = load_boot_history(store.data_path())?;
    // A snapshot is acknowledged before the purge of the log up to it is durable.
    let last = log.last_or_purged_index().max(store.snapshots().newest());
    let vote = log.vote()?;
    let on_disk = AckWatermark {
        term: vote.map_or(0, |vote| vote.term),
        candidate: vote.map_or(0, |vote| vote.node_id),
        next_index: last.map_or(0, |last| last.saturating_add(1)),
    };
    boot_history.record_boot(boot_id, on_disk);
    file.save(&encode(BOOT_HISTORY_DESCRIPTION, &boot_history)?)?;
    Ok(boot_history)
}

fn boot_history_file(data_path: &Path) -> RecordFile {
    RecordFile::new(data_path.join(own_files::BOOT_HISTORY_FILE))
}

/// Forgets all boots, durably. Only for a member that has no peers.
pub(crate) fn remove_boot_history(data_path: &Path) -> raftlookupd_storage::Result<()> {
    boot_history_file(data_path).remove()
}

fn load_boot_history(data_path: &Path) -> raftlookupd_storage::Result<(RecordFile, BootHistory)> {
    let file = boot_history_file(data_path);
    let Some(bytes) = file.load()? else {
        return Ok((file, BootHistory::default()));
    };
    // The values of format 8 have fewer fields, so none of them can be mistaken for a current value.
    let boot_history = decode(BOOT_HISTORY_DESCRIPTION, &bytes).or_else(|error| {
        decode(BOOT_HISTORY_DESCRIPTION, &bytes)
            .map_or(Err(error), |boots| Ok(BootHistory::from_format_8(boots)))
    });
    Ok((file, boot_history?))
}

/// Repairs a rolled-back data path, so that the next boot covers the records of its peers: see
/// [`BootHistory::relearn`]. `logs` are the logs of all voters that share this member's history, including its own.
pub(crate) fn relearn(
    store: &Store,
    own: MemberId,
    known: &[PeerRecord],
    logs: &[LogInfo],
) -> Result<()> {
    let vote = StoredVote {
        term: logs.iter().map(|log| log.term).max().unwrap_or(0) + 1,
        node_id: own,
        committed: false,
    };
    let watermark = AckWatermark::new(LeaderId::new(vote.term, own), 0);
    let newest = logs.iter().filter_map(|log| log.last_log_id).max();
    let (history_file, mut boot_history) = load_boot_history(store.data_path())?;
    // After a crash, the new vote alone would make this member seem to have continued from its copy, and it would no longer
    // wait. So it must already refuse the candidates that lack a part of the newest log.
    boot_history.relearn([], watermark, newest);
    history_file.save(&encode(BOOT_HISTORY_DESCRIPTION, &boot_history)?)?;
    store.log().save_vote(vote)?;
    let (file, mut identity) = IdentityFile::read(store.data_path())?;
    let incarnations = known.iter().map(|known| known.incarnation);
    identity.incarnation = incarnations.fold(identity.incarnation, u64::max);
    file.save(&identity)?;
    // The boots are written last, since the peers accept this member from then on.
    boot_history.relearn(known.iter().map(|known| known.boot_id), watermark, newest);
    history_file.save(&encode(BOOT_HISTORY_DESCRIPTION, &boot_history)?)?;
    Ok(())
}

/// Checks that a member of this name can use the data path, without changing anything. A cluster of one keeps its
/// stored name whatever is configured, because the default name is the host name, which may change.
pub(crate) fn check_data_path(
    data_path: &Path,
    name: &str,
    bootstrap_mode: &BootstrapMode,
) -> Result<()> {
    load_identity(data_path, name, bootstrap_mode)?;
    load_boot_history(data_path)?;
    rollback_file::load(data_path)?;
    Ok(())
}

/// Reads the identity; `None` if the data path has none.
fn load_identity(
    data_path: &Path,
    name: &str,
    bootstrap_mode: &BootstrapMode,
) -> Result<Option<Identity>> {
    let Some(mut identity) = IdentityFile::new(data_path).load()? else {
        return Ok(None);
    };
    if identity.membership.is_none() {
        // The first start waited for the others, perhaps because its name was wrong.
        identity.name = name.to_string();
    }
    if identity.name != name && *bootstrap_mode != BootstrapMode::SingleMember {
        return Err(Error::Membership(format!(
            "{} holds the data of member {:?}, but this member is called {name:?}: \
             a member cannot be renamed, so keep the original names in both --name and --initial-cluster, \
             or use another --data-path",
            data_path.display(),
            identity.name,
        )));
    }
    Ok(Some(identity))
}

/// Whether a data path is empty, or belongs to a member that began as a cluster of one, by a first start, `restore` or
/// `recover`. A data path of format 3 counts too, since only those of such members can be used.
///
/// # Errors
/// [`Error::Storage`] if it cannot be read.
pub fn is_single_member(data_path: &Path) -> Result<bool> {
    if conversion::is_needed(data_path)? {
        return Ok(true);
    }
    let identity = IdentityFile::new(data_path).load()?;
    let membership = identity.and_then(|identity| identity.membership);
    Ok(membership.is_none_or(|own| own.initial_members.is_some_and(|first| first.len() == 1)))
}

impl IdentityFile {
    /// Reads the identity, or creates one for an empty data path, and advances the incarnation. A member of a cluster
    /// has to [save](Self::save) that incarnation once it has found that it is not fenced. Otherwise, the restarts of a
    /// restored member that waits would make up for the incarnations that it lacks.
    pub(crate) fn open(
        data_path: &Path,
        name: &str,
        bootstrap_mode: &BootstrapMode,
        new_instance: u128,
    ) -> Result<(Self, Identity)> {
        let stored = load_identity(data_path, name, bootstrap_mode)?;
        let mut identity = stored.unwrap_or_else(|| Identity {
            instance: new_instance,
            name: name.to_string(),
            incarnation: 0,
            membership: None,
        });
        identity.incarnation += 1;
        let opened = IdentityFile::new(data_path);
        if identity.membership.is_none() {
            opened.save(&identity)?;
        }
        Ok((opened, identity))
    }

    /// Reads the identity of a stopped member.
    pub(crate) fn read(data_path: &Path) -> Result<(Self, Identity)> {
        let file = RecordFile::new(data_path.join(FILE_NAME));
        let bytes = file.load()?.unwrap_or_default();
        let identity = decode("an identity", &bytes)?;
        Ok((IdentityFile { file }, identity))
    }

    /// The identity file of a data path that has none yet.
    pub(crate) fn new(data_path: &Path) -> Self {
        let file = RecordFile::new(data_path.join(FILE_NAME));
        IdentityFile { file }
    }

    fn load(&self) -> raftlookupd_storage::Result<Option<Identity>> {
        let bytes = self.file.load()?;
        bytes.map(|bytes| decode("an identity", &bytes)).transpose()
    }

    /// Writes the identity; it is durable when this returns.
    pub(crate) fn save(&self, identity: &Identity) -> raftlookupd_storage::Result<()> {
        self.file.save(&encode("an identity", identity)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::local_identity;

    #[test]
    fn the_name_can_be_corrected_until_the_member_belongs_to_a_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let bootstrap_mode = BootstrapMode::InitialCluster(BTreeMap::new());
        let open = |name| IdentityFile::open(dir.path(), name, &bootstrap_mode, rand::random());
        let (_, first) = open("a").unwrap();
        let (file, mut corrected) = open("b").unwrap();
        assert_eq!(corrected.name, "b");
        assert_eq!(corrected.instance, first.instance);
        corrected.membership = Some(OwnMembership {
            cluster: 7,
            id: 2,
            initial_members: None,
        });
        file.save(&corrected).unwrap();
        let refused = open("a").err().unwrap().to_string();
        assert!(
            refused.contains("holds the data of member \"b\""),
            "{refused}"
        );
    }

    #[test]
    fn no_incarnation_is_used_again_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let start =
            || IdentityFile::open(dir.path(), "a", &BootstrapMode::SingleMember, 1).unwrap();
        assert_eq!([start(), start()].map(|(_, it)| it.incarnation), [1, 2]);
        let (file, identity) = start();
        assert_eq!(identity.incarnation, 3);

        let me = Arc::new(local_identity(1));
        let mut counter = IncarnationCounter::new(file, identity, me.clone());
        assert_eq!(
            [0, 6].map(|recorded| counter.advance(recorded).unwrap()),
            [4, 7]
        );
        assert!(me.covers_peer_record(&PeerRecord {
            id: 1,
            boot_id: me.identity().boot_id,
            watermark: AckWatermark::default(),
            incarnation: 7,
        }));
        assert_eq!(start().1.incarnation, 8);
    }

    #[test]
    fn a_boot_covers_exactly_what_the_previous_one_has_left_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        record_boot(&store, 1).unwrap();
        let vote = StoredVote {
            term: 4,
            node_id: 2,
            committed: false,
        };
        store.log().save_vote(vote).unwrap();
        store.log().purge(9, b"").unwrap();
        let history = record_boot(&store, 2).unwrap();
        for (candidate, next_index, expected) in [(2, 10, true), (2, 11, false), (3, 0, false)] {
            let record = PeerRecord {
                id: 1,
                boot_id: 1,
                watermark: AckWatermark::new(LeaderId::new(4, candidate), next_index),
                incarnation: 0,
            };
            assert_eq!(
                history.covers(&record, AckWatermark::default()),
                expected,
                "{record:?}"
            );
        }
    }

    #[test]
    fn an_interrupted_relearning_leaves_no_new_vote_without_its_restriction() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let log = LogInfo {
            term: 4,
            last_log_id: Some(crate::types::LogId::new(LeaderId::new(4, 2), 9)),
            voters: Vec::new(),
        };
        // The identity, which is written after the vote, is missing.
        relearn(&store, 1, &[], &[log]).unwrap_err();
        assert_eq!(store.log().vote().unwrap().unwrap().term, 5);
        assert!(!record_boot(&store, 1).unwrap().may_vote_for(None));
    }

    #[test]
    fn a_record_that_cannot_be_read_is_not_taken_for_a_missing_one() {
        for name in [
            FILE_NAME,
            own_files::BOOT_HISTORY_FILE,
            own_files::ROLLBACK_FILE,
        ] {
            let dir = tempfile::tempdir().unwrap();
            let check = || check_data_path(dir.path(), "a", &BootstrapMode::SingleMember);
            check().unwrap();
            RecordFile::new(dir.path().join(name))
                .save(&[0xff])
                .unwrap();
            check().unwrap_err();
            std::fs::write(dir.path().join(name), "").unwrap();
            check().unwrap_err();
        }
    }
}
