//! Runs programs under strace, and reads the system calls that it has recorded.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use raftlookupd_test_kit::skip::skip;

/// Traces all threads. The program keeps its process id, so a test can signal it as usual.
const STRACE_COMMAND: &str = "strace -D -f --seccomp-bpf -qq";

/// Whether programs can be traced on this machine. Otherwise, reports that the test is skipped.
pub fn can_trace() -> bool {
    let prelude = strace_prelude(Path::new("/dev/null"), "-e trace=fsync");
    let output = Command::new("sh").args(["-c", &prelude, "true"]).output();
    let works = output.is_ok_and(|output| output.status.success() && output.stderr.is_empty());
    if !works {
        skip("install strace, and permit tracing");
    }
    works
}

/// Returns a shell command that runs its arguments under strace, such as a
/// [`shell_prelude`](super::member::Member::shell_prelude).
pub fn strace_prelude(trace: &Path, options: &str) -> String {
    let trace = trace.display();
    format!("exec {STRACE_COMMAND} -o '{trace}' {options} \"$0\" \"$@\"")
}

/// A system call that has returned.
#[derive(Debug)]
pub struct Syscall {
    pub thread: u32,
    pub name: String,
    /// The arguments, a closing parenthesis, and the result.
    pub text: String,
}

/// Returns the system calls in a trace, in the order in which they returned.
pub fn read_trace(trace: &Path) -> Vec<Syscall> {
    let trace = std::fs::read_to_string(trace).unwrap();
    // strace splits a call into two lines if another thread made a call in between.
    let mut unfinished = BTreeMap::new();
    let calls = trace.split_inclusive('\n').filter_map(|line| {
        // A line without its end is still being written.
        let (thread, call) = line.strip_suffix('\n')?.split_once(' ')?;
        if let Some(begin) = call.strip_suffix("<unfinished ...>") {
            unfinished.insert(thread, begin.trim());
            return None;
        }
        let call = match call.split_once(" resumed>") {
            Some((_, end)) => format!("{}{end}", unfinished.remove(thread)?),
            None => call.trim().to_string(),
        };
        let (name, text) = call.split_once('(')?;
        Some(Syscall {
            thread: thread.parse().ok()?,
            name: name.into(),
            text: text.into(),
        })
    });
    calls.collect()
}
