//! Runs the commands of the docs against real members. Each page with commands has a story in `stories/`, which is a
//! script that runs the commands in the order of the page. `shell.sh` defines the functions that stories use.
//!
//! If a page has procedures that start from different setups, a further story can take over at a heading.

use std::ffi::OsString;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_test_kit::skip::skip;

use crate::markdown::Page;
use crate::{page_paths, parse_page, repo_root};

/// Seconds after which a story stops waiting. The slowest stories take a hundred, because nsqds reconnect slowly.
const WAIT_TIMEOUT_SECS: &str = "360";

/// Seconds after which everything that a story has started is killed, even if it hangs.
const KILL_TIMEOUT_SECS: &str = "390";

/// Runs a story in its own namespaces, so that everything that it has started ends with it.
const UNSHARE_ARGS: [&str; 8] = [
    "--mount",
    "--net",
    "--pid",
    "--fork",
    "--kill-child",
    "sh",
    "-c",
    "ip link set lo up && exec \"$0\" \"$@\"",
];

/// The variables that select the programs and packages on the machines of `machines/cluster.sh`.
const MACHINE_VARIABLES: [&str; 4] = [
    "PREVIOUS_RAFTLOOKUPD",
    "PACKAGE",
    "PREVIOUS_PACKAGE",
    "CONTAINER_LABEL",
];

/// The documented ports, which a story needs if it cannot be isolated.
const DOCUMENTED_PORTS: [u16; 4] = [4150, 4160, 4161, 4162];

/// Pages whose commands only build, test or publish.
const PAGES_WITHOUT_STORY: [&str; 2] = ["CONTRIBUTING.md", "docs/development/testing.md"];

/// The lines of a whole page. The files of blocks have four digits for their line.
pub(crate) const ALL_LINES: Range<usize> = 0..9999;

macro_rules! stories {
    ($($name:ident $start:literal)*) => {
        const STORIES: &[&str] = &[$($start),*];
        $(#[test]
        #[ignore = "run by tests/run long"]
        fn $name() {
            run_story_from($start, stringify!($name));
        })*
    };
}

stories! {
    backup "docs/backup.md"
    installation "docs/installation.md"
    kubernetes "docs/kubernetes.md"
    kubernetes_migration "docs/kubernetes-migration.md"
    membership "docs/membership.md"
    migration "docs/migration.md"
    migration_beside "docs/migration.md#migrate-to-other-machines"
    migration_single "docs/migration.md#replace-one-nsqlookupd"
    operations "docs/operations.md"
    other_installations "docs/other-installations.md"
    quick_start "docs/quick-start.md"
    readme "README.md"
    recipes "docs/recipes.md"
    reference "docs/reference.md"
    releasing "docs/development/releasing.md"
    repairs "docs/repairs.md"
    security "docs/security.md"
    shared_machines "docs/other-installations.md#share-machines-with-nsqds"
    topics "docs/topics.md"
    tour "docs/quick-start.md#tour"
    troubleshooting "docs/troubleshooting.md"
    upgrading "docs/upgrading.md"
    watching "docs/reference.md#watching-topics"
    without_the_package "docs/other-installations.md#systemd-without-the-package"
}

#[test]
fn every_page_with_commands_has_a_story() {
    let mut missing = page_paths();
    missing.retain(|file| {
        let blocks = parse_page(file).blocks;
        let has_commands = blocks.iter().any(|(_, block)| block.commands().is_some());
        let file = file.as_str();
        has_commands && !STORIES.contains(&file) && !PAGES_WITHOUT_STORY.contains(&file)
    });
    assert!(missing.is_empty(), "{missing:?}");
}

/// Runs the story that starts at `PAGE` or `PAGE#ANCHOR`. Its script is named after the page, or else after the test.
fn run_story_from(start: &str, test: &str) {
    let (file, name) = match start.split_once('#') {
        Some((file, _)) => (file, test.replace('_', "-")),
        None => (start, start.to_string()),
    };
    let name = Path::new(&name).with_extension("sh");
    let story = repo_root()
        .join("tests/docs/stories")
        .join(name.file_name().unwrap());
    let page = parse_page(file);
    let lines = lines_of_story(start, file, &page);
    if let Some(stdout) = run_story(file, &page, lines, &story) {
        for line in stdout.lines() {
            match line.strip_prefix("SKIPPED: ") {
                Some(reason) => skip(reason),
                None => eprintln!("{line}"),
            }
        }
    }
}

/// Returns the lines from the start of a story to the start of the page's next story.
fn lines_of_story(start: &str, file: &str, page: &Page) -> Range<usize> {
    let heading_line = |start: &str| {
        let anchor = start.strip_prefix(file)?.strip_prefix('#')?;
        let line = page.line_of(anchor);
        Some(line.unwrap_or_else(|| panic!("{start} is not a heading")))
    };
    let first = heading_line(start).unwrap_or(ALL_LINES.start);
    let others = STORIES.iter().copied().filter_map(heading_line);
    let next = others.filter(|line| *line > first).min();
    first..next.unwrap_or(ALL_LINES.end)
}

/// Runs a story that must enter all commands in these lines. Returns its output, or `None` if it cannot run on this machine.
pub(crate) fn run_story(
    file: &str,
    page: &Page,
    lines: Range<usize>,
    story: &Path,
) -> Option<String> {
    if cfg!(not(target_os = "linux")) {
        skip("run on Linux, which has the loopback addresses and GNU tools that the stories use");
        return None;
    }
    if Command::new("curl").arg("--version").output().is_err() {
        skip("install curl");
        return None;
    }
    let Some((_guard, isolation)) = isolation() else {
        skip(&format!(
            "free the ports {DOCUMENTED_PORTS:?}, or permit user namespaces"
        ));
        return None;
    };
    let dir = tempfile::tempdir().unwrap();
    // A story can refer to the procedures of other pages.
    let pages = STORIES.iter().filter(|start| !start.contains('#'));
    for other in pages.filter(|other| **other != file) {
        write_blocks(other, &parse_page(other), dir.path());
    }
    write_blocks(file, page, dir.path());
    let variables = MACHINE_VARIABLES.map(|name| Some((name, std::env::var_os(name)?)));
    let output = Command::new("timeout")
        .args(["--signal=KILL", KILL_TIMEOUT_SECS])
        .args(isolation)
        .arg("bash")
        .arg(repo_root().join("tests/docs/shell.sh"))
        .arg(story)
        .current_dir(&dir)
        .env_clear()
        .envs(variables.into_iter().flatten())
        .env("PATH", search_path())
        .env("PAGE", file)
        .env("FIRST_LINE", format!("{:04}", lines.start))
        .env("END_LINE", format!("{:04}", lines.end))
        .env("REPOSITORY", repo_root())
        .env("DEADLINE", WAIT_TIMEOUT_SECS)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let [stdout, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(
        output.status.success(),
        "{}: {stdout}{errors}",
        output.status
    );
    Some(stdout.into())
}

/// Writes each block to a file that is named after its line number. Blocks with commands, which the story must run, get
/// the extension `.sh`.
fn write_blocks(file: &str, page: &Page, dir: &Path) {
    let blocks = dir.join("blocks").join(file);
    std::fs::create_dir_all(&blocks).unwrap();
    for (line, block) in &page.blocks {
        let (extension, text) = match block.commands() {
            Some(commands) => ("sh", commands),
            None => ("text", block.text().into()),
        };
        std::fs::write(blocks.join(format!("{line:04}.{extension}")), text).unwrap();
    }
}

/// Returns the command prefix that isolates a story. Without namespaces, returns a lock instead, so that stories run
/// one after the other on the real ports.
fn isolation() -> Option<(Option<MutexGuard<'static, ()>>, Vec<&'static str>)> {
    static PORTS_LOCK: Mutex<()> = Mutex::new(());
    // Root needs no user namespace, in which there would be no other user for the service.
    for prefix in [&["unshare"][..], &["unshare", "--map-root-user"]] {
        let command = [prefix, &UNSHARE_ARGS].concat();
        let output = Command::new(command[0])
            .args(&command[1..])
            .arg("true")
            .output();
        if output.is_ok_and(|output| output.status.success()) {
            return Some((None, command));
        }
    }
    let guard = PORTS_LOCK.lock();
    let free = |port: &u16| TcpListener::bind(("0.0.0.0", *port)).is_ok();
    DOCUMENTED_PORTS
        .iter()
        .all(free)
        .then_some((Some(guard), Vec::new()))
}

/// Returns a `PATH` that begins with the directories of raftlookupd and of NSQ's programs.
fn search_path() -> OsString {
    let ours = Path::new(env!("CARGO_BIN_EXE_raftlookupd")).parent();
    let nsq = std::env::var_os("NSQ_BIN_DIR").map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = ours.map(Into::into).into_iter().chain(nsq);
    std::env::join_paths(dirs.chain(std::env::split_paths(&path))).unwrap()
}
