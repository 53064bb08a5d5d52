//! Implements openraft's log trait over the WAL ([`RaftLog`]), and caches the most recent entries in memory.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{
    AnyError, EntryPayload, ErrorSubject, ErrorVerb, LeaderId, Membership, OptionalSend,
    RaftLogReader, StorageIOError,
};
use parking_lot::Mutex;
use raftlookupd_storage::encoding::{decode, encode};
use raftlookupd_storage::event::{Event, MemberBatch, Proposal};
use raftlookupd_storage::registry::values::MemberId;
use raftlookupd_storage::snapshot::SnapshotFiles;
use raftlookupd_storage::wal::{RaftLog, StoredVote};
use tokio::sync::oneshot;

use crate::consensus::blocking::block_in_place;
use crate::consensus::durable_index::DurableIndex;
use crate::consensus::observer::{self, Observation};
use crate::consensus::read_state::ReadState;
use crate::consensus::registry_state::RegistryState;
use crate::error::Error;
use crate::peer::message::LogInfo;
use crate::types::{Entry, LogId, PeerNode, StorageError, TypeConfig, Vote};

/// Limits the size of one AppendEntries request, unless a single entry is larger. The timeout of a request grows with
/// its size, and a request that is lost must not delay a follower for long.
const MAX_APPEND_BYTES: usize = 256 * 1024;

/// The log of one member. Clones share it.
#[derive(Clone)]
pub struct LogStore {
    wal: RaftLog,
    recent: Arc<Mutex<RecentEntries>>,
    read_state: Arc<ReadState>,
    durable_index: DurableIndex,
    /// Limits what may be purged. `None` in openraft's test suite, which purges entries that were
    /// never applied.
    purge_guard: Option<PurgeGuard>,
}

/// The registry and the snapshot files, both of which must include an entry before it is purged.
#[derive(Clone)]
struct PurgeGuard {
    registry: Arc<RegistryState>,
    snapshots: SnapshotFiles,
}

impl LogStore {
    /// Opens the log in this WAL.
    pub fn new(wal: RaftLog) -> Self {
        // Opening the log has synced everything that can be read.
        let end = wal.last_or_purged_index();
        let read_state = ReadState::default();
        read_state.leases().set_last_index(end.unwrap_or(0));
        let durable = DurableIndex::new(end.map_or(0, |end| end.saturating_add(1)));
        LogStore {
            durable_index: durable.with_sync_times(wal.clone()),
            wal,
            recent: Arc::default(),
            read_state: Arc::new(read_state),
            purge_guard: None,
        }
    }

    /// Sets the duration of read leases, and holds the vote for that long. Every start of a member calls this.
    pub(crate) fn with_lease_duration(self, duration: Duration) -> Self {
        let mut leases = self.read_state.leases();
        leases.set_duration(duration);
        // An earlier process may have been holding its vote for a read lease.
        leases.hold_vote(tokio::time::Instant::now());
        drop(leases);
        self
    }

    /// Limits purges on disk to the entries that this registry has applied and a snapshot file includes.
    pub(crate) fn with_purge_guard(
        mut self,
        registry: Arc<RegistryState>,
        snapshots: SnapshotFiles,
    ) -> Self {
        self.purge_guard = Some(PurgeGuard {
            registry,
            snapshots,
        });
        self
    }

    pub(crate) fn read_state(&self) -> Arc<ReadState> {
        self.read_state.clone()
    }

    pub(crate) fn durable_index(&self) -> DurableIndex {
        self.durable_index.clone()
    }

    /// Writes the first entry of a new cluster, with its initial members, unless the log has entries. Returns whether
    /// the entry was written; if so, it is durable. The entry is always the same, so writing it again after a power
    /// loss is safe, whatever the other members have.
    pub(crate) async fn bootstrap(
        &self,
        members: &BTreeMap<MemberId, PeerNode>,
    ) -> crate::error::Result<bool> {
        if self.last_index().is_some() {
            return Ok(false);
        }
        let voters = members.keys().copied().collect();
        let entry = Entry {
            log_id: LogId::default(),
            payload: EntryPayload::Membership(Membership::new(vec![voters], members.clone())),
        };
        observer::report(|| Observation::Appended {
            previous: None,
            entry: &entry,
        });
        let durable = self.durable_index.record_written(0);
        let bytes = encode("a log entry", &entry)?;
        self.wal.append(vec![(0, bytes)], durable)?;
        let synced = self.durable_index.wait_until_durable(0).await;
        synced.map_err(|error| Error::StorageFailed(error.to_string()))?;
        Ok(true)
    }

    fn read_entries(
        &self,
        start: u64,
        end: u64,
        bytes: usize,
    ) -> raftlookupd_storage::Result<Vec<Entry>> {
        if let Some(entries) = self.recent.lock().read(start, end, bytes) {
            return Ok(entries);
        }
        // Heartbeats must not wait for the disk.
        block_in_place(|| self.wal.read(start, end, bytes))?
            .iter()
            .map(|(_, bytes)| decode("a log entry", bytes))
            .collect()
    }

    /// The index of the last entry, even if the entry is purged or cannot be read.
    pub(crate) fn last_index(&self) -> Option<u64> {
        self.wal.last_or_purged_index()
    }

    /// The last entry; `None` if there is none, or it cannot be read.
    pub(crate) fn last_readable_log_id(&self) -> Option<LogId> {
        let readable = self.wal.last_index().and_then(|last| {
            let entries = self.read_entries(last, last.saturating_add(1), usize::MAX);
            Some(entries.ok()?.first()?.log_id)
        });
        readable.or_else(|| self.purge_point().ok().flatten())
    }

    /// The log ids in this range, by index, except those that are purged or cannot be read. They are read together,
    /// because each read from the disk may start a thread.
    pub(crate) fn log_ids(&self, range: Range<u64>) -> BTreeMap<u64, LogId> {
        if range.is_empty() {
            return BTreeMap::new();
        }
        let purged = self.purge_point().ok().flatten();
        let start = range.start.max(purged.map_or(0, |purged| purged.index + 1));
        let entries = self.read_entries(start, range.end.max(start), usize::MAX);
        let ids = entries.into_iter().flatten().map(|entry| entry.log_id);
        ids.map(|id| (id.index, id)).collect()
    }

    fn append_encoded(
        &self,
        entries: Vec<Entry>,
        mut encoded: Vec<(u64, Vec<u8>)>,
    ) -> raftlookupd_storage::Result<()> {
        // Skip entries that are purged, and truncate those that are replaced. openraft itself never requires this, but
        // its test suite does.
        let purge_point = self.wal.purge_point()?.map(|(index, _)| index);
        encoded.retain(|(index, _)| Some(*index) > purge_point);
        if let Some((first, _)) = encoded.first()
            && self.wal.last_index() >= Some(*first)
        {
            self.remove_from(*first)?;
        }
        let Some((last, _)) = encoded.last() else {
            return Ok(());
        };
        let purged = entries.len() - encoded.len();
        let lengths: Vec<usize> = encoded.iter().map(|(_, bytes)| bytes.len()).collect();
        self.read_state.leases().set_last_index(*last);
        let durable = self.durable_index.record_written(*last);
        self.wal.append(encoded, durable)?;
        let mut recent = self.recent.lock();
        for (entry, length) in entries.into_iter().skip(purged).zip(lengths) {
            recent.push(entry, length);
        }
        Ok(())
    }

    fn remove_from(&self, index: u64) -> raftlookupd_storage::Result<()> {
        // A commit index of 0 means that nothing is known to be committed.
        debug_assert!(
            index.max(1) > self.read_state.commit_index(),
            "the log is truncated from {index}, which is committed"
        );
        self.read_state.record_truncation(index);
        self.durable_index.record_truncation(index);
        self.recent.lock().truncate(index);
        self.wal.truncate(index)
    }

    fn publish_vote(&self, vote: Vote) {
        observer::report(|| Observation::VoteStored(vote));
        self.read_state.set_vote(Some(vote));
    }

    /// The last entry that was recorded as committed.
    pub(super) fn stored_commit_point(&self) -> raftlookupd_storage::Result<Option<LogId>> {
        let bytes = self.wal.committed()?;
        bytes.map_or(Ok(None), |bytes| decode("a commit point", &bytes))
    }

    fn purge_point(&self) -> Result<Option<LogId>, raftlookupd_storage::Error> {
        let point = self.wal.purge_point()?;
        point
            .map(|(_, point)| decode("a purge point", &point))
            .transpose()
    }

    /// The last entry, or the purge point if the log is empty.
    fn last_log_id(&self) -> Result<Option<LogId>, raftlookupd_storage::Error> {
        let Some((_, bytes)) = block_in_place(|| self.wal.last_entry())? else {
            return self.purge_point();
        };
        Ok(Some(decode::<Entry>("a log entry", &bytes)?.log_id))
    }
}

impl PurgeGuard {
    /// Whether the registry has applied this entry, and a snapshot file includes it.
    fn covers(&self, index: u64) -> bool {
        self.registry.applied_index() >= index && self.snapshots.covers(index)
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        self.read_entries(start, end, usize::MAX)
            .map_err(|error| storage_error(ErrorVerb::Read, error))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        match self.read_entries(start, end, MAX_APPEND_BYTES) {
            // An error would stop the member before it has repaired its log. The follower gets a snapshot afterwards.
            Err(error) if error.is_damage() => {
                self.read_state.record_unreadable(start);
                Ok(Vec::new())
            }
            read => read.map_err(|error| storage_error(ErrorVerb::Read, error)),
        }
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    /// Called once, at startup. A crash between a snapshot and its purge leaves a log that ends before the snapshot. Such
    /// a log is reported as empty, so that openraft purges it. openraft itself compares log ids, and would keep a tail of
    /// a later leader, with a hole after it.
    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let read = |error| storage_error(ErrorVerb::Read, error);
        let last_purged_log_id = self.purge_point().map_err(read)?;
        let guard = self.purge_guard.as_ref();
        let applied = guard.map_or(0, |guard| guard.registry.applied_index());
        let last = self.last_log_id().map_err(read)?;
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last
                .filter(|last| last.index >= applied)
                .or(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let stored = self.read_state.vote();
        // Reads rely on this: a vote that is the same before and after a round was the same throughout.
        debug_assert!(
            stored.is_none_or(|stored| stored.leader_id <= vote.leader_id),
            "the vote falls from {stored:?} to {vote}"
        );
        if stored.is_some_and(|stored| stored.leader_id == vote.leader_id) {
            // Only `committed` differs, which `read_vote` ignores. A new leader and its followers
            // save this before its first entry, so a sync would prolong every election.
            self.publish_vote(*vote);
            return Ok(());
        }
        let stored = StoredVote {
            term: vote.leader_id.term,
            node_id: vote.leader_id.node_id,
            committed: vote.committed,
        };
        self.read_state.withdraw_vote().await;
        let wal = self.wal.clone();
        let saved = tokio::task::spawn_blocking(move || wal.save_vote(stored)).await;
        let saved = saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)))?;
        saved.map_err(|error| StorageIOError::write_vote(AnyError::error(&error)))?;
        self.publish_vote(*vote);
        Ok(())
    }

    /// Called once, at startup. The vote is never reported as committed, so this member must hear from the leader
    /// again. If it was the leader itself, it must be re-elected, since it may have lost entries that its followers
    /// have.
    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let failed = |error| StorageIOError::read_vote(AnyError::error(&error));
        let stored = block_in_place(|| self.wal.vote()).map_err(failed)?;
        let vote = stored.map(|vote| Vote {
            leader_id: LeaderId::new(vote.term, vote.node_id),
            committed: false,
        });
        self.read_state.set_vote(vote);
        Ok(vote)
    }

    /// Not synced. If the commit index is lost, the next start applies fewer entries until it hears from the leader.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let bytes = encode("a commit point", &committed);
        bytes
            .and_then(|bytes| self.wal.save_committed(&bytes))
            .map_err(|error| storage_error(ErrorVerb::Write, error))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let read = |error| storage_error(ErrorVerb::Read, error);
        let Some(committed) = self.stored_commit_point().map_err(read)? else {
            return Ok(None);
        };
        // Entries may have been truncated or lost since: never claim more than the log has. This minimum is safe only
        // because the WAL has written the commit position after all entries that it covers.
        Ok(Some(committed).min(self.last_log_id().map_err(read)?))
    }

    /// Does not wait for the disk: see `durable_index`.
    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let mut previous = None;
        let encoded = entries.iter().map(|entry| {
            observer::report(|| Observation::Appended {
                previous: previous
                    .replace(entry.log_id)
                    .or_else(|| self.last_readable_log_id()),
                entry,
            });
            if matches!(entry.payload, EntryPayload::Membership(_)) {
                self.read_state.record_membership_entry(entry.log_id.index);
            }
            Ok((entry.log_id.index, encode("a log entry", entry)?))
        });
        encoded
            .collect::<Result<Vec<_>, _>>()
            .and_then(|encoded| self.append_encoded(entries, encoded))
            .map_err(|error| storage_error(ErrorVerb::Write, error))?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    /// Waits for the disk. Otherwise, a snapshot that follows could survive a crash beside the entries that it has
    /// replaced, and the next start would take its membership from them.
    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        observer::report(|| Observation::Truncated(log_id));
        let (sender, synced) = oneshot::channel();
        // The WAL writes in order, so an empty append is durable after the truncation.
        self.remove_from(log_id.index)
            .and_then(|()| self.wal.append(Vec::new(), |done| drop(sender.send(done))))
            .map_err(|error| storage_error(ErrorVerb::Delete, error))?;
        let synced = synced.await.map_err(std::io::Error::other).flatten();
        Ok(synced.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)))?)
    }

    /// openraft requests the purge while the snapshot that replaces the entries is still being installed. This call
    /// must not wait for the installation, since openraft would handle no messages meanwhile. So the purge and all
    /// later writes are held back from the disk, and count as not durable, until the registry and a snapshot file
    /// include the entries.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        observer::report(|| Observation::Purged(log_id));
        let index = log_id.index;
        let purge_guard = self.purge_guard.clone();
        let held = purge_guard
            .filter(|guard| !guard.covers(index))
            .map(|guard| {
                let hold = self.wal.hold_writes();
                (guard, hold, self.durable_index.record_written(index))
            });
        encode("a purge point", &log_id)
            .and_then(|point| self.wal.purge(index, &point))
            .map_err(|error| storage_error(ErrorVerb::Delete, error))?;
        self.recent.lock().purge(index);
        self.read_state.record_purge(index);
        let Some((purge_guard, hold, durable)) = held else {
            self.durable_index.record_purge(index);
            return Ok(());
        };
        tokio::spawn(async move {
            if !purge_guard.registry.wait_applied(index).await {
                // The state machine has stopped. The next start finds the log as it was.
                return;
            }
            if purge_guard.covers(index) {
                durable(Ok(()));
                hold.release();
            } else {
                hold.fail(&format!(
                    "entry {index} cannot be purged: no snapshot includes it"
                ));
            }
        });
        Ok(())
    }
}

/// Reports the end of a log that is not used yet.
pub(crate) fn log_info(log: &RaftLog) -> raftlookupd_storage::Result<LogInfo> {
    Ok(LogInfo {
        term: log.vote()?.map_or(0, |vote| vote.term),
        last_log_id: LogStore::new(log.clone()).last_readable_log_id(),
        voters: Vec::new(),
    })
}

fn storage_error(verb: ErrorVerb, error: raftlookupd_storage::Error) -> StorageError {
    StorageIOError::new(ErrorSubject::Logs, verb, AnyError::error(&error)).into()
}

/// Limits the cache, by the memory that its entries take. A member that is short of memory relies on deletions to free
/// some, and a decoded deletion is many times larger than an encoded one.
const MAX_CACHED_BYTES: usize = 2 * 1024 * 1024;

/// Estimates the memory of an entry. Its encoded length stands for its strings.
fn decoded_size(entry: &Entry, length: usize) -> usize {
    let mut size = size_of::<Entry>() + length;
    if let EntryPayload::Normal(proposal) = &entry.payload {
        let batches = proposal.batches.iter();
        let events = batches.map(|batch| batch.events.capacity()).sum::<usize>()
            + proposal.leader_events.capacity();
        size += size_of::<Proposal>()
            + proposal.batches.capacity() * size_of::<MemberBatch>()
            + events * size_of::<Event>();
    }
    size
}

/// Caches the last entries, without gaps. Every entry is read several times right after it was appended: once for each
/// follower, and once to apply it. Without the cache, each reader would read and decode the entry again.
#[derive(Default)]
struct RecentEntries {
    /// Each with its encoded length.
    entries: VecDeque<(usize, Entry)>,
    /// The sum of their decoded sizes.
    bytes: usize,
}

impl RecentEntries {
    /// Adds the new end of the log, with its encoded length.
    fn push(&mut self, entry: Entry, length: usize) {
        let end = self.entries.back().map(|(_, last)| index(last) + 1);
        if end.is_some_and(|end| end != index(&entry)) {
            *self = RecentEntries::default();
        }
        self.bytes += decoded_size(&entry, length);
        self.entries.push_back((length, entry));
        while self.bytes > MAX_CACHED_BYTES
            && let Some((length, oldest)) = self.entries.pop_front()
        {
            self.bytes -= decoded_size(&oldest, length);
        }
    }

    /// The entries in `start..end` that fit into `max_bytes`, but at least one. `None` if the first entry is not
    /// cached.
    fn read(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<Entry>> {
        let (_, first) = self.entries.front()?;
        let skipped = usize::try_from(start.checked_sub(index(first))?).ok()?;
        let mut bytes = 0;
        let read: Vec<Entry> = self
            .entries
            .iter()
            .skip(skipped)
            .take_while(|(length, entry)| {
                let fits = bytes == 0 || bytes + length <= max_bytes;
                bytes += length;
                fits && index(entry) < end
            })
            .map(|(_, entry)| entry.clone())
            .collect();
        (!read.is_empty()).then_some(read)
    }

    /// Forgets the entries from this index on, which are about to be removed from the log.
    fn truncate(&mut self, from: u64) {
        self.retain(|index| index < from);
    }

    /// Forgets the entries up to this index, which were purged.
    fn purge(&mut self, up_to: u64) {
        self.retain(|index| index > up_to);
    }

    fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.entries.retain(|(_, entry)| keep(index(entry)));
        self.bytes = self
            .entries
            .iter()
            .map(|(length, entry)| decoded_size(entry, *length))
            .sum();
    }
}

fn index(entry: &Entry) -> u64 {
    entry.log_id.index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::read_lease::LEASE_DURATION;
    use std::time::Duration;

    use crate::consensus::fixtures::{blank_entry, log_id, temp_store};
    use crate::tests::fixtures::{applied_point, empty_registry, is_pending};
    use raftlookupd_storage::registry::db::RegistrationDb;

    fn append_blank(log: &LogStore, index: u64) {
        let appended = log.append_encoded(vec![blank_entry(index)], vec![(index, vec![1])]);
        appended.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_held_vote_is_replaced_only_after_the_hold_expires() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log()).with_lease_duration(LEASE_DURATION);
        let read_state = log.read_state();
        let mut waits = async |vote| {
            let started_at = tokio::time::Instant::now();
            log.save_vote(&vote).await.unwrap();
            !started_at.elapsed().is_zero()
        };
        // The previous process may have been holding its vote.
        assert!(waits(Vote::new(1, 2)).await);
        assert!(!read_state.hold_vote(LeaderId::new(1, 3)));
        assert!(!waits(Vote::new(2, 2)).await);
        assert!(read_state.hold_vote(LeaderId::new(2, 2)));
        assert!(waits(Vote::new(3, 3)).await);
    }

    #[tokio::test]
    async fn a_stall_is_forgotten_however_many_appends_have_waited_for_it() {
        const STALL_DURATION: Duration = Duration::from_millis(300);
        let (_dir, store) = temp_store();
        let log = LogStore::new(store.log());
        let hold = store.log().hold_writes();
        for index in 0..3 {
            append_blank(&log, index);
        }
        tokio::time::sleep(STALL_DURATION).await;
        assert!(log.durable_index().sync_time() >= STALL_DURATION);
        hold.release();
        log.durable_index().wait_until_durable(2).await.unwrap();
        assert!(log.durable_index().sync_time() < STALL_DURATION);
    }

    #[tokio::test]
    async fn only_entries_in_registry_and_snapshot_are_purged() {
        let test = async {
            let (_dir, store) = temp_store();
            let (registry, applied) = empty_registry();
            let mut log = LogStore::new(store.log()).with_purge_guard(registry, store.snapshots());
            let tables = store.checkpoint();
            let frozen = tables.freeze(&RegistrationDb::new(), b"mark").unwrap();
            frozen
                .unwrap()
                .write_snapshot(&store.snapshots(), 100)
                .unwrap();
            // openraft must not wait for a snapshot that is being installed, but the disk must.
            applied.send_replace(applied_point(99));
            log.purge(log_id(100)).await.unwrap();
            assert_eq!(log.purge_point().unwrap(), Some(log_id(100)));
            append_blank(&log, 101);
            let durable = log.durable_index();
            for index in [100, 101] {
                let early = durable.wait_until_durable(index);
                let early = tokio::time::timeout(Duration::from_millis(20), early);
                early.await.unwrap_err();
            }
            applied.send_replace(applied_point(100));
            durable.wait_until_durable(101).await.unwrap();
            // Entries that no snapshot includes are never purged.
            applied.send_replace(applied_point(200));
            log.purge(log_id(200)).await.unwrap();
            while store.log().write_failure().is_none() {
                tokio::task::yield_now().await;
            }
            let reason = store.log().write_failure().unwrap();
            assert!(reason.contains("no snapshot includes it"), "{reason}");
        };
        let ended = tokio::time::timeout(Duration::from_secs(60), test);
        ended.await.expect("the test hangs");
    }

    #[tokio::test]
    async fn an_entry_that_replaces_a_durable_entry_needs_its_own_sync() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        let durable = log.durable_index();
        (0..3).for_each(|index| append_blank(&log, index));
        durable.wait_until_durable(2).await.unwrap();
        log.truncate(log_id(1)).await.unwrap();
        assert!(log.log_ids(1..3).is_empty());

        let hold = store.log().hold_writes();
        append_blank(&log, 1);
        let waits = is_pending(durable.wait_until_durable(1));
        hold.release();
        assert!(waits, "the entry counts as durable before its sync");
        durable.wait_until_durable(1).await.unwrap();
    }

    #[tokio::test]
    async fn a_truncation_returns_when_it_is_durable() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        (0..3).for_each(|index| append_blank(&log, index));
        let hold = store.log().hold_writes();
        let mut truncated = std::pin::pin!(log.truncate(log_id(1)));
        let waits = is_pending(truncated.as_mut());
        hold.release();
        assert!(waits, "the truncation has returned before it was written");
        truncated.await.unwrap();
    }

    #[tokio::test]
    async fn no_lease_is_granted_before_the_last_entry() {
        let (_dir, store) = temp_store();
        let log = LogStore::new(store.log());
        (0..3).for_each(|index| append_blank(&log, index));
        let now = tokio::time::Instant::now();
        assert!(!log.read_state.leases().grant(2, 1, now));
        assert!(log.read_state.leases().grant(2, 2, now));
    }

    /// The decoded size of a blank entry of 100 bytes.
    const SIZE: usize = size_of::<Entry>() + 100;

    #[test]
    fn short_events_count_with_the_memory_that_they_take() {
        let mut recent = RecentEntries::default();
        for index in 0..100 {
            let proposal = Proposal {
                batches: vec![MemberBatch {
                    member: 1,
                    incarnation: 1,
                    sequence: index,
                    at: 0,
                    events: vec![Event::Sweep; 500],
                }],
                leader_events: vec![Event::Sweep; 500],
            };
            let payload = EntryPayload::Normal(Arc::new(proposal));
            recent.push(
                Entry {
                    payload,
                    ..blank_entry(index)
                },
                1_000,
            );
        }
        let held = recent.entries.len() * 1_000 * size_of::<Event>();
        assert!(
            (MAX_CACHED_BYTES / 2..=MAX_CACHED_BYTES).contains(&held),
            "{held}"
        );
    }

    /// Entries 10 to 14, of 100 bytes each.
    fn five_entries() -> RecentEntries {
        let mut recent = RecentEntries::default();
        (10..15).for_each(|index| recent.push(blank_entry(index), 100));
        recent
    }

    fn read(recent: &RecentEntries, start: u64, end: u64, max_bytes: usize) -> Option<Vec<u64>> {
        let read = recent.read(start, end, max_bytes)?;
        Some(read.iter().map(index).collect())
    }

    #[test]
    fn reads_respect_the_range_and_the_byte_limit() {
        let recent = five_entries();
        for (start, end, max_bytes, expected) in [
            (10, 15, 1000, Some(vec![10, 11, 12, 13, 14])),
            (12, 14, 1000, Some(vec![12, 13])),
            (12, 99, 1000, Some(vec![12, 13, 14])),
            (10, 15, 299, Some(vec![10, 11])),
            (11, 15, 1, Some(vec![11])),
            (9, 15, 1000, None),
            (15, 99, 1000, None),
            (12, 12, 1000, None),
        ] {
            let found = read(&recent, start, end, max_bytes);
            assert_eq!(found, expected, "{start} to {end}, {max_bytes} bytes");
        }
        assert_eq!(read(&RecentEntries::default(), 0, 9, 1000), None);
    }

    #[test]
    fn entries_that_left_the_log_are_forgotten() {
        let mut recent = five_entries();
        recent.truncate(13);
        recent.purge(10);
        assert_eq!(read(&recent, 11, 99, 1000), Some(vec![11, 12]));
        assert_eq!(
            (read(&recent, 10, 99, 1000), recent.bytes),
            (None, 2 * SIZE)
        );
        // The log continues elsewhere after a snapshot was installed.
        recent.push(blank_entry(50), 100);
        assert_eq!(read(&recent, 50, 99, 1000), Some(vec![50]));
        assert_eq!(recent.bytes, SIZE);
    }

    #[test]
    fn memory_is_bounded() {
        let mut recent = five_entries();
        recent.push(blank_entry(15), MAX_CACHED_BYTES - 3 * SIZE + 50);
        assert_eq!(read(&recent, 13, 99, usize::MAX), Some(vec![13, 14, 15]));
        assert_eq!(read(&recent, 12, 99, usize::MAX), None);
        recent.push(blank_entry(16), MAX_CACHED_BYTES + 1);
        assert_eq!((read(&recent, 16, 99, usize::MAX), recent.bytes), (None, 0));
        recent.push(blank_entry(17), 100);
        assert_eq!(read(&recent, 17, 99, 1000), Some(vec![17]));
    }

    #[tokio::test(start_paused = true)]
    async fn every_higher_vote_is_found_after_a_restart() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        for vote in [
            Vote::new(1, 2),
            Vote::new(1, 3),
            Vote::new_committed(1, 3),
            Vote::new_committed(1, 4),
            Vote::new(2, 4),
            Vote::new_committed(3, 1),
        ] {
            log.save_vote(&vote).await.unwrap();
            assert_eq!(log.read_state.vote(), Some(vote));
            let found = LogStore::new(store.log()).read_vote().await.unwrap();
            let found = found.map(|found| (found.leader_id, found.committed));
            assert_eq!(found, Some((vote.leader_id, false)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_vote_that_was_not_stored_fails_again() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        store.close().unwrap();
        for _ in 0..2 {
            log.save_vote(&Vote::new(1, 2)).await.unwrap_err();
            assert_eq!(log.read_state.vote(), None);
        }
    }

    #[tokio::test]
    async fn the_commit_point_is_never_beyond_the_log() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        log.purge(log_id(5)).await.unwrap();
        for (saved, expected) in [(4, 4), (6, 5)] {
            log.save_committed(Some(log_id(saved))).await.unwrap();
            assert_eq!(log.read_committed().await.unwrap(), Some(log_id(expected)));
        }
    }

    #[tokio::test]
    async fn the_first_entry_is_written_once_and_durably() {
        let (_dir, store) = temp_store();
        let log = LogStore::new(store.log());
        let members = [(1, crate::tests::fixtures::node(1))].into();
        let hold = store.log().hold_writes();
        assert!(is_pending(log.bootstrap(&members)));
        hold.release();
        assert!(!log.bootstrap(&members).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn a_log_without_entries_ends_at_its_purge_point_after_a_restart() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        log.save_vote(&Vote::new(3, 2)).await.unwrap();
        log.purge(log_id(5)).await.unwrap();

        let info = log_info(&store.log()).unwrap();
        assert_eq!((info.term, info.last_log_id), (3, Some(log_id(5))));
        let log = LogStore::new(store.log());
        assert!(!log.bootstrap(&BTreeMap::new()).await.unwrap());
        let now = tokio::time::Instant::now();
        assert!(!log.read_state.leases().grant(2, 4, now));
    }

    #[cfg(debug_assertions)]
    #[tokio::test]
    #[should_panic(expected = "the vote falls")]
    async fn a_lower_vote_is_a_broken_invariant() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        log.save_vote(&Vote::new(2, 1)).await.unwrap();
        log.save_vote(&Vote::new(1, 3)).await.unwrap();
    }

    #[cfg(debug_assertions)]
    #[tokio::test]
    #[should_panic(expected = "truncated from 5, which is committed")]
    async fn the_truncation_of_a_committed_entry_is_a_broken_invariant() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        log.read_state.raise_commit_index(5);
        log.truncate(log_id(6)).await.unwrap();
        log.truncate(log_id(5)).await.unwrap();
    }

    #[tokio::test]
    async fn reads_do_not_wait_for_a_membership_that_a_snapshot_has_replaced() {
        let (_dir, store) = temp_store();
        let mut log = LogStore::new(store.log());
        log.read_state.record_membership_entry(5);
        for (purged, expected) in [(4, 5), (5, 0)] {
            log.purge(log_id(purged)).await.unwrap();
            assert_eq!(log.read_state.membership_index(), expected);
        }
    }
}
