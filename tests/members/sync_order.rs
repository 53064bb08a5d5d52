//! Tests the order of writes, syncs and renames, on which durability after a power failure depends. Killing a process
//! cannot show a missing sync, because the page cache survives.
//!
//! | after | there must be a sync of | before |
//! |---|---|---|
//! | a write to a file | the file | the file is renamed |
//! | a rename, a new directory, or the removal of a segment | the parent directory | the same thread changes another file |
//! | a write to a segment of the log | the segment | the next segment is renamed into place |
//! | a write to one slot of the hard state | the file | the other slot is written |
//!
//! The rules do not apply inside sled's directory, whose contents can be rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::support::member::Member;
use crate::support::strace::{Syscall, can_trace, read_trace, strace_prelude};
use crate::support::wait_until;

/// `-y` prints the path of each descriptor. Some architectures lack the calls that are marked with `?`.
const STRACE_OPTIONS: &str = "-y -e 'trace=write,writev,pwrite64,ftruncate,copy_file_range,fsync,fdatasync,\
                              ?rename,?renameat,renameat2,?mkdir,mkdirat,?unlink,unlinkat'";

const FIRST_SEGMENT: &str = "a.data/log/0000000000000001.log";

const HARD_STATE: &str = "a.data/mark";

/// What a successful system call did. Paths are relative to the test's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Operation {
    Write(PathBuf),
    Sync(PathBuf),
    Rename { from: PathBuf, to: PathBuf },
    CreateDir(PathBuf),
    Remove(PathBuf),
}

impl Operation {
    /// Returns `None` for a call that failed, or that concerns no file in the directory.
    fn parse(call: &Syscall, dir: &Path) -> Option<Operation> {
        let (args, result) = call.text.rsplit_once(" = ")?;
        if result.starts_with(['-', '?']) {
            return None;
        }
        let relative = |path: &str| Some(Path::new(path).strip_prefix(dir).ok()?.to_path_buf());
        let descriptor = |number: usize| relative(args.split(['<', '>']).nth(2 * number + 1)?);
        let string = |number: usize| relative(args.split('"').nth(2 * number + 1)?);
        Some(match call.name.as_str() {
            "write" | "writev" | "pwrite64" | "ftruncate" => Operation::Write(descriptor(0)?),
            "copy_file_range" => Operation::Write(descriptor(1)?),
            "fsync" | "fdatasync" => Operation::Sync(descriptor(0)?),
            "rename" | "renameat" | "renameat2" => Operation::Rename {
                from: string(0)?,
                to: string(1)?,
            },
            "mkdir" | "mkdirat" => Operation::CreateDir(string(0)?),
            "unlink" | "unlinkat" => Operation::Remove(string(0)?),
            _ => return None,
        })
    }

    /// The path that exists or is gone afterwards.
    fn path(&self) -> &Path {
        match self {
            Operation::Write(path)
            | Operation::Sync(path)
            | Operation::Rename { to: path, .. }
            | Operation::CreateDir(path)
            | Operation::Remove(path) => path,
        }
    }
}

/// The operations of a process, each with its thread.
struct Trace(Vec<(u32, Operation)>);

impl Trace {
    /// Reads the trace so far, and asserts that it follows the rules for files and directories.
    fn read_and_check(dir: &Path) -> Trace {
        let calls = read_trace(&dir.join("trace"));
        let parse = |call: &Syscall| Some((call.thread, Operation::parse(call, dir)?));
        // The member's log is in the same directory.
        let is_data = |(_, operation): &(u32, Operation)| operation.path() != Path::new("a.log");
        let trace = Trace(calls.iter().filter_map(parse).filter(is_data).collect());
        trace.assert_files_are_synced();
        trace.check_directories();
        trace
    }

    fn outside_sled(&self) -> impl Iterator<Item = &(u32, Operation)> {
        let all = self.0.iter();
        all.filter(|(_, operation)| !operation.path().starts_with("a.data/sled"))
    }

    fn assert_files_are_synced(&self) {
        let mut unsynced = BTreeSet::new();
        for (_, operation) in self.outside_sled() {
            match operation {
                Operation::Write(path) => drop(unsynced.insert(path)),
                Operation::Sync(path) | Operation::Remove(path) => drop(unsynced.remove(path)),
                Operation::Rename { from, to } => {
                    assert!(!unsynced.contains(from), "no sync before {operation:?}");
                    let segment = unsynced.iter().find(|path| is_segment(path));
                    if let Some(segment) = segment.filter(|_| is_segment(to)) {
                        panic!("no sync of {segment:?} before {operation:?}");
                    }
                }
                Operation::CreateDir(_) => {}
            }
        }
    }

    /// Asserts that no thread skips the sync of a directory, and returns whether all such syncs have completed. Each
    /// thread is checked by itself, so that a later sync for another purpose does not hide a missing one.
    fn check_directories(&self) -> bool {
        let mut unsynced: BTreeMap<(u32, &Path), &Operation> = BTreeMap::new();
        for (thread, operation) in self.outside_sled() {
            match operation {
                Operation::Sync(path) => drop(unsynced.remove(&(*thread, path))),
                Operation::Remove(path) if !is_segment(path) => {}
                _ => {
                    if let Some((_, earlier)) = unsynced.iter().find(|(key, _)| key.0 == *thread) {
                        panic!("no sync of the directory between {earlier:?} and {operation:?}");
                    }
                    if !matches!(operation, Operation::Write(_)) {
                        unsynced.insert((*thread, operation.path().parent().unwrap()), operation);
                    }
                }
            }
        }
        unsynced.is_empty()
    }

    /// Returns the writes and syncs of a file, as the letters `w` and `s`.
    fn writes_and_syncs(&self, file: &str) -> String {
        let letters = self.0.iter().filter_map(|(_, operation)| match operation {
            Operation::Write(path) if path == Path::new(file) => Some('w'),
            Operation::Sync(path) if path == Path::new(file) => Some('s'),
            _ => None,
        });
        letters.collect()
    }

    /// Asserts that a file was renamed to a path that begins with this text, so the rules were applied to that file.
    #[track_caller]
    fn assert_renamed_to(&self, prefix: &str) {
        let is_renamed = self.0.iter().any(|(_, operation)| {
            matches!(operation, Operation::Rename { to, .. } if to.to_str().unwrap().starts_with(prefix))
        });
        assert!(is_renamed, "{prefix} was not renamed into place");
    }

    #[track_caller]
    fn assert_synced(&self, paths: &[&str]) {
        for path in paths {
            assert!(
                self.writes_and_syncs(path).contains('s'),
                "no sync of {path}"
            );
        }
    }
}

fn is_segment(path: &Path) -> bool {
    path.starts_with("a.data/log") && path.extension().is_some_and(|extension| extension == "log")
}

/// Returns a directory, and its path without symbolic links, as strace prints it.
fn create_dir() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().canonicalize().unwrap();
    (dir, path)
}

/// Starts a single member under strace, does the work, stops the member, and checks the trace.
fn trace_member(dir: &Path, args: &[&str], work: impl FnOnce(&Member)) -> Trace {
    let mut member = Member::new("a", dir);
    member.peer_port = 0;
    member.args = args.iter().map(ToString::to_string).collect();
    member.shell_prelude = strace_prelude(&dir.join("trace"), STRACE_OPTIONS);
    member.start();
    member.wait_ready();
    work(&member);
    // The member may exit in the middle of a snapshot or a backup.
    wait_until("all changed directories are synced", || {
        Trace::read_and_check(dir).check_directories()
    });
    assert_eq!(member.terminate(), Some(0));
    Trace::read_and_check(dir)
}

#[test]
fn a_start_syncs_what_it_creates_and_what_it_finds() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    let first = trace_member(&dir, &[], |_| {});
    for file in [
        FIRST_SEGMENT,
        HARD_STATE,
        "a.data/format",
        "a.data/identity",
    ] {
        first.assert_renamed_to(file);
    }
    first.assert_synced(&["a.data/sled", "a.data/sled/conf", "a.data/sled/db"]);

    // A process that was killed may have left its last changes in the page cache only.
    let second = trace_member(&dir, &[], |_| {});
    second.assert_synced(&["a.data/log", "a.data/snapshots"]);
    let hard_state = second.writes_and_syncs(HARD_STATE);
    assert!(hard_state.starts_with('s'), "{hard_state}");
    // The thread that erases the end of the segment also syncs it, before another thread appends.
    let mut operations = second
        .0
        .iter()
        .filter(|(_, operation)| operation.path() == Path::new(FIRST_SEGMENT));
    let (eraser, first) = operations.next().unwrap();
    assert!(matches!(first, Operation::Write(_)), "{first:?}");
    let next = operations
        .find(|(thread, operation)| thread != eraser || matches!(operation, Operation::Sync(_)));
    assert_eq!(
        next,
        Some(&(*eraser, Operation::Sync(FIRST_SEGMENT.into())))
    );
}

#[test]
fn a_vote_is_synced_before_its_second_slot_is_written() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    // A new member votes for itself.
    let hard_state = trace_member(&dir, &[], |_| {}).writes_and_syncs(HARD_STATE);
    let is_in_order = hard_state.contains('w') && !hard_state.replace("wsw", "").contains('w');
    assert!(is_in_order, "{hard_state}");
}

#[test]
fn snapshots_and_segments_are_durable_before_the_log_is_purged() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    let trace = trace_member(&dir, &["--scrub-interval=100ms"], |member| {
        // Damage causes a rotation, a snapshot and a purge much sooner than writes would fill a segment.
        let segment = dir.join(FIRST_SEGMENT);
        let file = File::options().write(true).open(&segment).unwrap();
        file.write_all_at(b"damage", 0).unwrap();
        wait_until("the damaged segment is removed", || {
            member.post_with_retry("/topic/create?topic=orders");
            member.post_with_retry("/topic/delete?topic=orders");
            !segment.exists()
        });
    });
    trace.assert_renamed_to("a.data/snapshots/");
    trace.assert_renamed_to("a.data/log/0000000000000002.log");
}

#[test]
fn a_backup_is_synced_before_it_gets_its_name() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    let backups = dir.join("backups");
    std::fs::create_dir(&backups).unwrap();
    let flag = format!("--backup-folder={}", backups.display());
    let scheduled = trace_member(&dir, &[&flag], |member| {
        let (_guard, dir) = create_dir();
        let output = Command::new("sh")
            .args(["-c", &strace_prelude(&dir.join("trace"), STRACE_OPTIONS)])
            .arg(Member::current_binary())
            .arg("backup")
            .arg(dir.join("manual.backup"))
            .arg(format!("--endpoints=127.0.0.1:{}", member.http_port))
            .output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        let manual = Trace::read_and_check(&dir);
        manual.assert_renamed_to("manual.backup");
        assert!(manual.check_directories(), "no sync of the directory");
        wait_until("a scheduled backup is written", || {
            let mut files = std::fs::read_dir(&backups).unwrap();
            files.any(|file| file.unwrap().path().to_str().unwrap().ends_with(".backup"))
        });
    });
    scheduled.assert_renamed_to("backups/");
}
