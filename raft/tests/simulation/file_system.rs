//! Tracks what a host has synced, and takes the rest away in a power failure. The files are real.
//!
//! The model follows POSIX: a sync of a file makes its contents durable, and a sync of a directory makes its names
//! durable. It observes the member's real syncs, so a sync that is missing from the product is missing here as well.
//! A power failure keeps or loses all unsynced names together, because a rename is atomic. Of the unsynced bytes of each
//! file it keeps all, none, or a range.
//!
//! sled's threads write at times that no seed controls, so a power failure removes its files altogether. The member
//! rebuilds them.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use raftlookupd_raft::types::LogId;
use raftlookupd_storage::encoding::encode;
use raftlookupd_storage::fs::sync::observe_syncs;
use raftlookupd_storage::registry::values::MemberId;

use super::context::{between, choose, one_in};
use super::disk::SimulatedDisk;

/// A file is read up to the first chunk that is all zeros: the rest is the preallocated space of the log.
const CHUNK_BYTES: usize = 16 << 10;

/// The byte with which the record of a purge begins.
const PURGE_RECORD_KIND: u8 = 4;

thread_local! {
    /// The file system of the member that is running on this thread.
    static CURRENT: RefCell<Option<FileSystem>> = const { RefCell::new(None) };
}

/// The data path of one host. It outlives the host's processes, like the page cache. Clones share it.
#[derive(Clone)]
pub struct FileSystem(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    root: PathBuf,
    synced: Image,
    /// The entries that were appended, but not found in a synced segment yet, each with its member and its bytes.
    awaited_entries: Vec<(LogId, MemberId, Vec<u8>)>,
    /// Those that were still awaited when the power failed. Only a start shows which of their records are whole.
    torn_entries: Vec<(LogId, MemberId)>,
    /// The entries that have ever been durable here, also on an earlier disk.
    durable_entries: BTreeSet<(LogId, MemberId)>,
    /// Those that have been durable on this disk.
    entries_of_this_disk: BTreeSet<(LogId, MemberId)>,
    /// The index and the record of a purge that no durable snapshot covers yet.
    uncovered_purge: Option<(u64, Vec<u8>)>,
    /// Whether a segment has had such a record.
    has_purged_early: bool,
    /// Whether the log was truncated after the last sync of a segment.
    awaits_truncation: bool,
    /// The number of syncs that still complete before the power fails.
    syncs_left: Option<u64>,
    /// Everything that was written when the power failed. The process runs until the end of its tick, without effect.
    at_power_failure: Option<Image>,
}

/// Never used again for another file, at least on tmpfs and APFS.
type Inode = u64;

#[derive(Clone, Default)]
struct Image {
    files: BTreeMap<Inode, Contents>,
    directories: BTreeMap<Inode, BTreeMap<OsString, Entry>>,
    /// The files that are segments of the log.
    segments: BTreeSet<Inode>,
    /// Where each file was when it was read.
    paths: BTreeMap<Inode, PathBuf>,
}

#[derive(Clone, Copy)]
struct Entry {
    inode: Inode,
    is_directory: bool,
}

#[derive(Clone, Default, PartialEq)]
struct Contents {
    /// Zeros follow, up to `length`.
    bytes: Vec<u8>,
    length: u64,
}

impl FileSystem {
    pub fn new(root: PathBuf) -> FileSystem {
        observe_syncs(|file| {
            SimulatedDisk::let_log_overtake();
            CURRENT.with_borrow(|it| it.iter().for_each(|it| it.on_sync(file)));
        });
        let mut state = State {
            root,
            ..State::default()
        };
        state.reload();
        FileSystem(Arc::new(Mutex::new(state)))
    }

    /// Takes over whatever the directory contains now, as the contents of a new disk.
    pub fn replace_disk(&self) {
        let state = &mut *self.0.lock();
        state.reload();
        state.entries_of_this_disk.clear();
    }

    /// Looks for the bytes of an entry in the log's next syncs.
    pub fn await_entry(&self, entry: LogId, member: MemberId, bytes: Vec<u8>) {
        self.0.lock().awaited_entries.push((entry, member, bytes));
    }

    /// The members of this host at which an awaited entry has ever been durable.
    pub fn holders_of(&self, entry: LogId) -> Vec<MemberId> {
        let durable = &self.0.lock().durable_entries;
        let holders = durable.range((entry, 0)..=(entry, MemberId::MAX));
        holders.map(|(_, member)| *member).collect()
    }

    /// The awaited entries that have ever been durable here under this id, in order.
    pub fn entries_of(&self, member: MemberId) -> Vec<LogId> {
        entries_of(&self.0.lock().durable_entries, member)
    }

    /// The same since the disk was last replaced.
    pub fn entries_on_this_disk(&self, member: MemberId) -> Vec<LogId> {
        entries_of(&self.0.lock().entries_of_this_disk, member)
    }

    /// Ends all waits of a process that has ended. Returns the entries that neither a synced segment nor a snapshot has.
    pub fn take_unsynced_entries(&self) -> Vec<LogId> {
        let state = &mut *self.0.lock();
        let snapshot = state.newest_synced_snapshot();
        (state.uncovered_purge, state.awaits_truncation) = (None, false);
        state.torn_entries.clear();
        let entries = state.awaited_entries.drain(..).map(|(entry, _, _)| entry);
        entries
            .filter(|entry| Some(entry.index) > snapshot)
            .collect()
    }

    /// Counts the unsynced entries that have survived a power failure as durable.
    pub fn record_survivors(&self, is_in_log: impl Fn(LogId) -> bool) {
        let state = &mut *self.0.lock();
        let has_survived = |(entry, _): &mut (LogId, MemberId)| is_in_log(*entry);
        for held in state.torn_entries.extract_if(.., has_survived) {
            state.durable_entries.insert(held);
            state.entries_of_this_disk.insert(held);
        }
    }

    /// Looks for a truncation from this index on in the log's next syncs.
    pub fn await_truncation(&self, from: u64) {
        let state = &mut *self.0.lock();
        state.awaits_truncation = true;
        state
            .awaited_entries
            .retain(|(entry, _, _)| entry.index < from);
    }

    /// Watches the log for the record of this purge, until a snapshot that has this entry is durable.
    pub fn await_snapshot(&self, purged: LogId) {
        let point = encode("a purge point", &purged).unwrap();
        let record = [
            &[PURGE_RECORD_KIND][..],
            &purged.index.to_be_bytes(),
            &point,
        ]
        .concat();
        self.0.lock().uncovered_purge = Some((purged.index, record));
    }

    pub fn has_purged_early(&self) -> bool {
        self.0.lock().has_purged_early
    }

    pub fn awaits_truncation(&self) -> bool {
        self.0.lock().awaits_truncation
    }

    /// Attributes the following syncs of this thread to a file system.
    pub fn set_current(file_system: Option<FileSystem>) {
        CURRENT.set(file_system);
    }

    /// Makes the power fail during a sync, after this many others have completed.
    pub fn cut_power_after(&self, syncs: u64) {
        self.0.lock().syncs_left = Some(syncs);
    }

    pub fn cut_power(&self) {
        self.0.lock().cut_power();
    }

    /// A power failure that nothing survives which was not synced.
    pub fn cut_power_losing_all_unsynced(&self) {
        let state = &mut *self.0.lock();
        state.at_power_failure = Some(state.synced.clone());
    }

    pub fn has_power(&self) -> bool {
        self.0.lock().at_power_failure.is_none()
    }

    /// Leaves only what has survived the power failure. No process may be using the files.
    pub fn restore_power(&self) {
        let state = &mut *self.0.lock();
        let written = state.at_power_failure.take().unwrap();
        let names = choose(&[&state.synced, &written]);
        let root = fs::metadata(&state.root).unwrap().ino();
        fs::remove_dir_all(&state.root).unwrap();
        write_directory(&state.root, root, names, &|file| {
            let synced = state.synced.files.get(&file).cloned().unwrap_or_default();
            match written.files.get(&file) {
                Some(written) if *written != synced => tear(synced, written),
                _ => synced,
            }
        });
        state.reload();
    }

    /// Removes a directory of the data path, durably.
    pub fn remove_directory(&self, name: &str) {
        let state = &mut *self.0.lock();
        fs::remove_dir_all(state.root.join(name)).unwrap();
        for names in state.synced.directories.values_mut() {
            names.retain(|synced, _| synced != name);
        }
    }

    fn on_sync(&self, file: &File) {
        let state = &mut *self.0.lock();
        if state.syncs_left == Some(0) {
            state.cut_power();
        }
        if state.at_power_failure.is_none() {
            state.syncs_left = state.syncs_left.map(|left| left - 1);
            state.check_uncovered_purge();
            state.record_synced(Some(file.metadata().unwrap().ino()));
        }
    }
}

impl State {
    /// Turns the power on, and counts everything that the directory contains as synced.
    fn reload(&mut self) {
        fs::create_dir_all(&self.root).unwrap();
        (self.synced, self.syncs_left, self.at_power_failure) = Default::default();
        let awaited = self.awaited_entries.drain(..);
        self.torn_entries
            .extend(awaited.map(|(entry, member, _)| (entry, member)));
        (self.awaits_truncation, self.uncovered_purge) = Default::default();
        self.record_synced(None);
    }

    fn newest_synced_snapshot(&self) -> Option<u64> {
        let names = self.synced.directories.values().flat_map(BTreeMap::keys);
        let index = |name: &OsString| name.to_str()?.strip_suffix(".snapshot")?.parse().ok();
        names.filter_map(index).max()
    }

    /// A record that is only written may reach the disk at any time.
    fn check_uncovered_purge(&mut self) {
        let Some((index, record)) = self.uncovered_purge.take() else {
            return;
        };
        if self.newest_synced_snapshot() < Some(index) {
            let written = Image::read(&self.root, None);
            let has_record = |segment| contains(&written.files[segment].bytes, &record);
            self.has_purged_early |= written.segments.iter().any(has_record);
            self.uncovered_purge = Some((index, record));
        }
    }

    /// Records a sync of one inode, or of all.
    fn record_synced(&mut self, only: Option<Inode>) {
        // Nearly all syncs are of the same few files, so their paths are remembered.
        let is_still_there =
            |inode, path: &Path| fs::metadata(path).is_ok_and(|it| it.ino() == inode);
        let image = match only.and_then(|inode| self.synced.paths.get_key_value(&inode)) {
            Some((inode, path)) if is_still_there(*inode, path) => {
                let mut image = Image::default();
                image.add_file(*inode, path.clone());
                image
            }
            _ => Image::read(&self.root, only),
        };
        self.synced.paths.extend(image.paths);
        self.synced.directories.extend(image.directories);
        for (inode, contents) in image.files {
            if image.segments.contains(&inode) && self.has_synced_name(inode) {
                self.record_synced_segment(inode, &contents);
            }
            self.synced.files.insert(inode, contents);
        }
    }

    /// Without one, a power failure can lose the file with all its synced contents.
    fn has_synced_name(&self, inode: Inode) -> bool {
        let mut entries = self.synced.directories.values().flat_map(BTreeMap::values);
        entries.any(|entry| entry.inode == inode)
    }

    fn record_synced_segment(&mut self, inode: Inode, contents: &Contents) {
        self.awaits_truncation = false;
        // The log is synced very often, so the chunks that it had before are not searched again.
        let old = self.synced.files.remove(&inode).unwrap_or_default();
        let chunks = old.bytes.chunks(256).zip(contents.bytes.chunks(256));
        let unchanged = chunks.take_while(|(old, new)| old == new).count();
        let changed = &contents.bytes[256 * unchanged.saturating_sub(1)..];
        self.awaited_entries.retain(|(entry, member, bytes)| {
            let is_durable = contains(changed, bytes);
            if is_durable {
                self.durable_entries.insert((*entry, *member));
                self.entries_of_this_disk.insert((*entry, *member));
            }
            !is_durable
        });
    }

    fn cut_power(&mut self) {
        let read = || Image::read(&self.root, None);
        self.at_power_failure.get_or_insert_with(read);
    }
}

impl Image {
    fn add_file(&mut self, inode: Inode, path: PathBuf) {
        self.files.insert(inode, read_file(&path));
        if path.extension() == Some("log".as_ref()) {
            self.segments.insert(inode);
        }
        self.paths.insert(inode, path);
    }

    /// Reads everything below a directory, or only one inode.
    fn read(root: &Path, only: Option<Inode>) -> Image {
        let is_wanted = |inode| only.is_none_or(|only| only == inode);
        let mut image = Image::default();
        let mut directories = vec![(root.to_path_buf(), fs::metadata(root).unwrap().ino())];
        while let Some((path, directory)) = directories.pop() {
            let mut names = BTreeMap::new();
            let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
            for entry in entries.filter(|entry| entry.file_name() != "sled") {
                let (inode, is_directory) = (entry.ino(), entry.file_type().unwrap().is_dir());
                if is_directory {
                    directories.push((entry.path(), inode));
                } else if is_wanted(inode) {
                    image.add_file(inode, entry.path());
                }
                names.insert(
                    entry.file_name(),
                    Entry {
                        inode,
                        is_directory,
                    },
                );
            }
            if is_wanted(directory) {
                image.directories.insert(directory, names);
            }
        }
        image
    }
}

fn entries_of(entries: &BTreeSet<(LogId, MemberId)>, member: MemberId) -> Vec<LogId> {
    let held = entries.iter().filter(|(_, holder)| *holder == member);
    held.map(|(entry, _)| *entry).collect()
}

fn contains(bytes: &[u8], part: &[u8]) -> bool {
    bytes.windows(part.len()).any(|found| found == part)
}

fn read_file(path: &Path) -> Contents {
    let (file, mut bytes) = (File::open(path).unwrap(), Vec::new());
    loop {
        let read = (&file)
            .take(CHUNK_BYTES as u64)
            .read_to_end(&mut bytes)
            .unwrap();
        if read < CHUNK_BYTES || bytes.ends_with(&[0; CHUNK_BYTES]) {
            let length = file.metadata().unwrap().len();
            return Contents { bytes, length };
        }
    }
}

fn write_directory(path: &Path, inode: Inode, names: &Image, contents: &dyn Fn(Inode) -> Contents) {
    fs::create_dir(path).unwrap();
    for (name, entry) in names.directories.get(&inode).into_iter().flatten() {
        let path = path.join(name);
        if entry.is_directory {
            write_directory(&path, entry.inode, names, contents);
        } else {
            let Contents { bytes, length } = contents(entry.inode);
            fs::write(&path, bytes).unwrap();
            let file = File::options().write(true).open(path).unwrap();
            file.set_len(length).unwrap();
        }
    }
}

/// Chooses what is left of a file with unsynced changes.
fn tear(synced: Contents, written: &Contents) -> Contents {
    match between(1..=4) {
        1 | 2 => return synced,
        3 => return written.clone(),
        _ => {}
    }
    let mut bytes = synced.bytes;
    bytes.resize(written.bytes.len(), 0);
    let changed = (0..bytes.len()).filter(|at| bytes[*at] != written.bytes[*at]);
    let changed: Vec<usize> = changed.collect();
    // The disk may have written a later part before an earlier one.
    let end = between(0..=changed.len() as u64);
    let start = if one_in(2) { 0 } else { between(0..=end) };
    for &at in &changed[start as usize..end as usize] {
        bytes[at] = written.bytes[at];
    }
    Contents {
        bytes,
        length: written.length,
    }
}
