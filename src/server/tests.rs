//! Injects panics into a running member.

use super::*;
use crate::config::{self, Invocation};
use crate::logging::{LogLevel, LogSettings};

/// Runs a member with one more task, which calls `fault` once the member has opened its data path. Returns why the
/// member stopped.
async fn run_with_fault(fault: fn()) -> Error {
    let directory = tempfile::tempdir().unwrap();
    let data_path = directory.path().join("data");
    let args = [
        "--tcp-address=127.0.0.1:0".to_string(),
        "--http-address=127.0.0.1:0".to_string(),
        format!("--data-path={}", data_path.display()),
    ];
    let Ok(Invocation::Member { config, .. }) = config::load(args.map(Into::into), [], "host1")
    else {
        panic!("the flags are not valid");
    };
    let quiet = LogSettings {
        level: LogLevel::Fatal,
        ..LogSettings::default()
    };
    let mut tasks = Tasks::default();
    tasks.spawn(async move {
        while !data_path.join("identity").exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        fault();
    });
    let (log, _) = quiet.start();
    let member = run_with(*config, log, CancellationToken::new(), tasks);
    let stopped = tokio::time::timeout(Duration::from_secs(60), member).await;
    stopped.expect("the member runs on").unwrap_err()
}

/// One test, because a process has only one panic hook.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_stops_if_a_background_task_panics_or_ends() {
    fn panic_on_a_thread_of_raft() {
        let thread = std::thread::Builder::new().name("raft".into());
        thread
            .spawn(|| panic!("injected"))
            .unwrap()
            .join()
            .unwrap_err();
    }
    for (fault, reason) in [
        ((|| panic!("injected")) as fn(), "run_with_fault panicked"),
        (|| {}, "run_with_fault ended"),
        (
            panic_on_a_thread_of_raft,
            concat!("panic at ", file!(), ":"),
        ),
    ] {
        let error = run_with_fault(fault).await;
        assert!(error.to_string().contains(reason), "{error}");
        // A service manager restarts the member after this status.
        assert_eq!(error.exit_code(), 1);
    }
}
