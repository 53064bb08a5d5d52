//! Reports tests that cannot run on this machine.

use std::fs::File;
use std::io::Write;

/// Reports that the current test, or a part of it, is skipped. The advice says what to install or set, such as
/// "install strace". It is also appended to the file that `SKIP_LOG` names, which `tests/run` prints at its end.
pub fn skip(advice: &str) {
    // The test harness names each thread after its test.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("unknown");
    // The harness hides what a passing test prints with `eprintln!`, but not what it writes to the stream itself.
    let line = format!("SKIPPED {test}: {advice}\n");
    std::io::stderr().write_all(line.as_bytes()).unwrap();
    if let Some(path) = std::env::var_os("SKIP_LOG") {
        // Cargo names a test program CRATE-HASH.
        let program = std::env::current_exe().unwrap();
        let file_name = program.file_name().unwrap().to_string_lossy();
        let crate_name = file_name.split('-').next().unwrap();
        let line = format!("{crate_name}::{test}\t{advice}\n");
        let log = File::options().create(true).append(true).open(path);
        // One write, so that the lines of concurrent tests do not mix.
        log.unwrap().write_all(line.as_bytes()).unwrap();
    }
}
