//! Tests the order of writes, syncs and renames, on which durability after a power failure depends. Killing a process
//! cannot show a missing sync, because the page cache survives.
//!
//! | after | there must be a sync of | before |
//! |---|---|---|
//! | a write to a file | the file | the file or its directory is renamed |
//! | a rename, a new directory, or the removal of a segment or of the legacy hard state | each directory that has changed | the same thread changes another file |
//! | a write to a segment of the log | the segment | the next segment is renamed into place |
//! | a write to one slot of the hard state | the file | the other slot is written |
//!
//! The rules do not apply inside sled's directory, whose contents can be rebuilt, nor to the copy that a conversion
//! reads. Data that is set aside may be moved as a whole before the directories are synced, except for the identity.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use raftlookupd_test_kit::copy::copy_dir;
use tempfile::TempDir;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::strace::{Syscall, can_trace, read_trace, strace_prelude};
use crate::support::{list_files, wait_until};

/// `-y` prints the path of each descriptor. Some architectures lack the calls that are marked with `?`.
const STRACE_OPTIONS: &str = "-y -e 'trace=write,writev,pwrite64,ftruncate,copy_file_range,fsync,fdatasync,\
                              ?rename,?renameat,renameat2,?mkdir,mkdirat,?unlink,unlinkat'";

const FIRST_SEGMENT: &str = "a.data/log/0000000000000001.log";

const HARD_STATE: &str = "a.data/mark";

const IDENTITY: &str = "a.data/identity";

const CONVERSION_INPUT: &str = "a.data/raftlookupd-conversion-1/old";

const CONVERSION_OUTPUT: &str = "a.data/raftlookupd-conversion-1/new";

const UNFINISHED_SET_ASIDE: &str = "a.data/set-aside-1.unfinished";

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");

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

    /// The directories that must be synced afterwards.
    fn changed_dirs(&self) -> impl Iterator<Item = &Path> {
        let paths = match self {
            Operation::Write(_) | Operation::Sync(_) => vec![],
            // The conversion removes that directory next.
            Operation::Rename { from, to }
                if from.starts_with(CONVERSION_OUTPUT) && !to.starts_with(CONVERSION_OUTPUT) =>
            {
                vec![to]
            }
            Operation::Rename { from, to } => vec![from, to],
            Operation::CreateDir(path) | Operation::Remove(path) => vec![path],
        };
        paths.into_iter().map(|path| path.parent().unwrap())
    }

    /// Whether this operation may follow an earlier one, whose change of a directory is not synced yet.
    fn may_follow(&self, earlier: &Operation, dir: &Path) -> bool {
        let sets_aside = |operation: &Operation| operation.path().starts_with(UNFINISHED_SET_ASIDE);
        let has_lost_identity = earlier.path().ends_with("identity") && dir == Path::new("a.data");
        sets_aside(earlier) && sets_aside(self) && !has_lost_identity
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

    fn subject_to_rules(&self) -> impl Iterator<Item = &(u32, Operation)> {
        self.0.iter().filter(|(_, operation)| {
            let mut dirs = operation.path().ancestors().skip(1);
            !dirs.any(|dir| dir.ends_with("sled") || dir == Path::new(CONVERSION_INPUT))
        })
    }

    fn assert_files_are_synced(&self) {
        let mut unsynced = BTreeSet::new();
        for (_, operation) in self.subject_to_rules() {
            match operation {
                // Its second slot may stay unsynced.
                Operation::Write(path) if path.ends_with("mark") => {}
                Operation::Write(path) => drop(unsynced.insert(path)),
                Operation::Sync(path) | Operation::Remove(path) => drop(unsynced.remove(path)),
                Operation::Rename { from, to } => {
                    let is_due =
                        |path: &Path| path.starts_with(from) || is_segment(path) && is_segment(to);
                    let file = unsynced.iter().find(|path| is_due(path));
                    assert!(file.is_none(), "no sync of {file:?} before {operation:?}");
                }
                Operation::CreateDir(_) => {}
            }
        }
    }

    /// Asserts that no thread skips the sync of a directory, and returns whether all such syncs have completed. Each
    /// thread is checked by itself, so that a later sync for another purpose does not hide a missing one.
    fn check_directories(&self) -> bool {
        let mut unsynced: BTreeMap<(u32, &Path), &Operation> = BTreeMap::new();
        for (thread, operation) in self.subject_to_rules() {
            match operation {
                Operation::Sync(path) => drop(unsynced.remove(&(*thread, path))),
                Operation::Remove(path) if !is_segment(path) && !path.ends_with("durable-mark") => {
                }
                _ => {
                    for ((other, dir), earlier) in &unsynced {
                        let is_allowed = other != thread || operation.may_follow(earlier, dir);
                        assert!(
                            is_allowed,
                            "no sync of {dir:?} between {earlier:?} and {operation:?}"
                        );
                    }
                    unsynced.extend(
                        operation
                            .changed_dirs()
                            .map(|dir| ((*thread, dir), operation)),
                    );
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

fn create_dir_with_data(fixture: &str) -> (TempDir, PathBuf) {
    let (guard, dir) = create_dir();
    let data = Path::new(FIXTURES).join(fixture).join("data");
    copy_dir(&data, &dir.join("a.data"));
    // Fixtures lack the preallocated end of the segment, which a start overwrites.
    let segment = File::options().write(true).open(dir.join(FIRST_SEGMENT));
    segment.unwrap().set_len(1 << 20).unwrap();
    (guard, dir)
}

/// Starts a single member under strace, does the work, stops the member, and checks the trace.
fn trace_member(dir: &Path, args: &[&str], work: impl FnOnce(&Member)) -> Trace {
    let mut member = Member::new("a", dir);
    member.peer_port = 0;
    member.args = args.iter().map(ToString::to_string).collect();
    trace_run(&mut member, dir, work)
}

fn trace_run(member: &mut Member, dir: &Path, work: impl FnOnce(&Member)) -> Trace {
    member.shell_prelude = strace_prelude(&dir.join("trace"), STRACE_OPTIONS);
    member.start_and_wait();
    work(member);
    // The member may exit in the middle of a snapshot or a backup.
    wait_until("all changed directories are synced", || {
        Trace::read_and_check(dir).check_directories()
    });
    assert_eq!(member.terminate(), Some(0));
    Trace::read_and_check(dir)
}

/// Runs a subcommand under strace, and checks the trace.
fn trace_command(dir: &Path, args: &[&str]) -> Trace {
    let output = Command::new("sh")
        .args(["-c", &strace_prelude(&dir.join("trace"), STRACE_OPTIONS)])
        .arg(Member::current_binary())
        .args(args)
        .output();
    assert!(output.as_ref().unwrap().status.success(), "{output:?}");
    let trace = Trace::read_and_check(dir);
    assert!(trace.check_directories(), "no sync of the directory");
    trace
}

fn data_path_flag(dir: &Path) -> String {
    format!("--data-path={}/a.data", dir.display())
}

#[test]
fn a_start_syncs_what_it_creates_and_what_it_finds() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    let first = trace_member(&dir, &[], |_| {});
    for file in [FIRST_SEGMENT, HARD_STATE, "a.data/format", IDENTITY] {
        first.assert_renamed_to(file);
    }
    first.assert_synced(&["a.data/sled", "a.data/sled/conf", "a.data/sled/db"]);
    // A new member votes for itself.
    let hard_state = first.writes_and_syncs(HARD_STATE);
    let is_in_order = hard_state.contains('w') && !hard_state.replace("wsw", "").contains('w');
    assert!(is_in_order, "{hard_state}");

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
        let file = format!("{}/manual.backup", dir.display());
        let endpoints = format!("--endpoints=127.0.0.1:{}", member.http_port);
        trace_command(&dir, &["backup", &file, &endpoints]).assert_renamed_to("manual.backup");
        wait_until("a scheduled backup is written", || {
            !list_files(&backups, "backup").is_empty()
        });
    });
    scheduled.assert_renamed_to("backups/");
}

#[test]
fn a_received_snapshot_is_synced_before_it_gets_its_name() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    let mut cluster = Cluster::start(3, &["--snapshot-count=5"]);
    let (lost, others) = cluster.members.split_first_mut().unwrap();
    lost.kill();
    lost.data_path = dir.join("a.data");
    wait_until("the other members have purged their logs", || {
        others[0].post_with_retry("/topic/create?topic=orders");
        others[0].post_with_retry("/topic/delete?topic=orders");
        let purged = |member: &Member| member.status().unwrap()["purged_index"].as_u64();
        others.iter().all(|member| purged(member) > Some(0))
    });
    let trace = trace_run(lost, &dir, |_| {});
    trace.assert_synced(&["a.data/snapshots/received.tmp"]);
    trace.assert_renamed_to("a.data/snapshots/");
}

#[test]
fn a_restore_syncs_everything_before_it_writes_the_identity() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir();
    let backup = format!("{FIXTURES}/format-1.backup");
    let mut trace = trace_command(
        &dir,
        &["restore", &backup, "--name=a", &data_path_flag(&dir)],
    );
    let identity = trace
        .0
        .iter()
        .position(|(_, operation)| operation.path() == Path::new(IDENTITY));
    trace.0.truncate(identity.unwrap());
    trace.assert_renamed_to("a.data/snapshots/");
    for file in [FIRST_SEGMENT, "a.data/sled/db"] {
        assert!(trace.writes_and_syncs(file).ends_with('s'), "{file}");
    }
}

#[test]
fn a_conversion_syncs_each_step() {
    if !can_trace() {
        return;
    }
    for fixture in ["format-3", "format-5"] {
        let (_guard, dir) = create_dir_with_data(fixture);
        trace_member(&dir, &[], |_| {}).assert_renamed_to(HARD_STATE);
    }
}

#[test]
fn data_is_set_aside_durably() {
    if !can_trace() {
        return;
    }
    let (_guard, dir) = create_dir_with_data("format-9");
    std::fs::write(dir.join("a.data/sled/db"), "damage").unwrap();
    trace_member(&dir, &[], |_| {}).assert_renamed_to("a.data/sled.damaged");
    // A directory with a foreign file is not moved as a whole.
    std::fs::write(dir.join("a.data/log/access.log"), "").unwrap();
    let trace = trace_command(&dir, &["recover", "--set-aside", &data_path_flag(&dir)]);
    trace.assert_renamed_to(&format!("{UNFINISHED_SET_ASIDE}/log/"));
}
