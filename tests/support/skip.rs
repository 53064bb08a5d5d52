//! Reports tests that cannot run on this machine.
//!
//! Cargo hides the output of tests that pass. The reason is therefore also appended to the file
//! that `SKIP_LOG` names, which `.ci/run` prints at its end.

use std::fs::File;
use std::io::Write;

/// Reports that the current test, or a part of it, is skipped.
pub(crate) fn skip(reason: &str) {
    eprintln!("SKIPPED: {reason}");
    if let Some(path) = std::env::var_os("SKIP_LOG") {
        // The test harness names each thread after its test.
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("unknown");
        let line = format!("{}::{test}\t{reason}\n", env!("CARGO_CRATE_NAME"));
        let log = File::options().create(true).append(true).open(path);
        // One write, so that the lines of concurrent tests do not mix.
        log.unwrap().write_all(line.as_bytes()).unwrap();
    }
}
