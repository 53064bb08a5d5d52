//! Runs the commands of the docs against real members. Each page with commands has a story in `stories/`, which is a
//! script that runs the commands in the order of the page. `shell.sh` defines the functions that stories use.

use std::ffi::OsString;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use parking_lot::{Mutex, MutexGuard};

use crate::markdown::Page;
use crate::skip::skip;
use crate::{page, pages, root};

/// Seconds after which a story stops waiting. The slowest story takes twenty on an idle machine.
const DEADLINE: &str = "240";

/// Seconds after which everything that a story has started is killed, even if it hangs.
const LIMIT: &str = "270";

/// Runs a story in its own network and PID namespaces, so that everything that it has started ends with it.
const ISOLATED: [&str; 9] = [
    "unshare",
    "--map-root-user",
    "--net",
    "--pid",
    "--fork",
    "--kill-child",
    "sh",
    "-c",
    "ip link set lo up && exec \"$0\" \"$@\"",
];

/// The documented ports, which a story needs if it cannot be isolated.
const PORTS: [u16; 4] = [4150, 4160, 4161, 4162];

/// Pages whose commands only build, test or publish.
const WITHOUT_STORY: [&str; 5] = [
    "CONTRIBUTING.md",
    "SECURITY.md",
    "docs/performance.md",
    "docs/testing.md",
    "docs/upgrading.md",
];

macro_rules! stories {
    ($($name:ident $file:literal)*) => {
        const STORIES: &[&str] = &[$($file),*];
        $(#[test]
        fn $name() {
            run($file);
        })*
    };
}

stories! {
    backup "docs/backup.md"
    doctor "docs/doctor.md"
    installation "docs/installation.md"
    kubernetes "docs/kubernetes.md"
    membership "docs/membership.md"
    migration "docs/migration.md"
    operations "docs/operations.md"
    production "docs/production.md"
    readme "README.md"
    reference "docs/reference.md"
    releasing "docs/releasing.md"
    security "docs/security.md"
    topics "docs/topics.md"
    tour "docs/tour.md"
    troubleshooting "docs/troubleshooting.md"
    watching "docs/watching.md"
}

#[test]
fn every_page_with_commands_has_a_story() {
    let has_commands = |file: &&String| {
        let page = page(file);
        page.blocks
            .iter()
            .any(|(_, block)| block.commands().is_some())
    };
    let has_story = |file: &&String| [STORIES, &WITHOUT_STORY].concat().contains(&file.as_str());
    let pages = pages();
    let missing: Vec<_> = pages
        .iter()
        .filter(has_commands)
        .filter(|file| !has_story(file))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
}

fn run(file: &str) {
    let name = Path::new(file).with_extension("sh");
    let story = root()
        .join("tests/docs/stories")
        .join(name.file_name().unwrap());
    if let Some(shown) = play(file, &page(file), &story) {
        for line in shown.lines() {
            match line.strip_prefix("SKIPPED: ") {
                Some(reason) => skip(reason),
                None => eprintln!("{line}"),
            }
        }
    }
}

/// Runs a story and returns its output, or `None` if curl is missing or the ports are taken.
pub(crate) fn play(file: &str, page: &Page, story: &Path) -> Option<String> {
    if Command::new("curl").arg("--version").output().is_err() {
        skip("no curl on PATH");
        return None;
    }
    let Some((_alone, isolation)) = isolation() else {
        skip(&format!("no network namespaces, and {PORTS:?} are in use"));
        return None;
    };
    let folder = tempfile::tempdir().unwrap();
    write_blocks(page, folder.path());
    let output = Command::new("timeout")
        .args(["--signal=KILL", LIMIT])
        .args(isolation)
        .arg("bash")
        .arg(root().join("tests/docs/shell.sh"))
        .arg(story)
        .current_dir(&folder)
        .env_clear()
        .env("PATH", programs())
        .env("PAGE", file)
        .env("REPOSITORY", root())
        .env("DEADLINE", DEADLINE)
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let [shown, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(
        output.status.success(),
        "{}: {shown}{errors}",
        output.status
    );
    Some(shown.into())
}

/// Writes each block to a file that is named after its line number. Blocks with commands, which the story must run, get
/// the extension `.sh`.
fn write_blocks(page: &Page, folder: &Path) {
    let blocks = folder.join("blocks");
    std::fs::create_dir(&blocks).unwrap();
    for (line, block) in &page.blocks {
        let (end, text) = match block.commands() {
            Some(commands) => ("sh", commands),
            None => ("text", block.text().into()),
        };
        std::fs::write(blocks.join(format!("{line:04}.{end}")), text).unwrap();
    }
}

/// Returns the command prefix that isolates a story. Without namespaces, returns a lock instead, so that stories run
/// one after the other on the real ports.
fn isolation() -> Option<(Option<MutexGuard<'static, ()>>, &'static [&'static str])> {
    static ALONE: Mutex<()> = Mutex::new(());
    let [program, flags @ ..] = ISOLATED;
    let tried = Command::new(program).args(flags).arg("true").output();
    if tried.is_ok_and(|tried| tried.status.success()) {
        return Some((None, &ISOLATED));
    }
    let alone = ALONE.lock();
    let free = |port: &u16| TcpListener::bind(("0.0.0.0", *port)).is_ok();
    PORTS.iter().all(free).then_some((Some(alone), &[]))
}

/// Returns a `PATH` that begins with the directories of raftlookupd and of NSQ's programs.
fn programs() -> OsString {
    let ours = Path::new(env!("CARGO_BIN_EXE_raftlookupd")).parent();
    let nsq = std::env::var_os("NSQ_BIN_DIR").map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = ours.map(Into::into).into_iter().chain(nsq);
    std::env::join_paths(folders.chain(std::env::split_paths(&path))).unwrap()
}
