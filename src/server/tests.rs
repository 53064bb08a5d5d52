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

/// Returns the limiters of the V1 interface and of HTTP that a member with these flags would use.
fn limiters(flags: &[&str]) -> [ConnectionLimiter; 2] {
    let directory = tempfile::tempdir().unwrap();
    let data_path = format!("--data-path={}", directory.path().display());
    let args = [
        &[
            "--tcp-address=127.0.0.1:0",
            "--http-address=127.0.0.1:0",
            &data_path,
        ],
        flags,
    ]
    .concat();
    let Ok(Invocation::Member { config, .. }) =
        config::load(args.iter().map(Into::into), [], "host1")
    else {
        panic!("the flags are not valid");
    };
    let quiet = LogSettings {
        level: LogLevel::Fatal,
        ..LogSettings::default()
    };
    let (log, _) = quiet.start();
    let (security, metrics) = preflight::prepare(&config).unwrap();
    let (listeners, limits) = (
        Listeners::bind(&config).unwrap(),
        raise_open_file_limit(false),
    );
    let member = Member::new(
        *config,
        metrics,
        &security,
        limits,
        0,
        &mut Tasks::default(),
    );
    let (tcp, http) = member
        .server_states(&listeners, limits, &security, log)
        .unwrap();
    [tcp.limiter, http.http_limiter]
}

#[tokio::test]
async fn each_port_admits_only_the_addresses_of_its_own_allow_list() {
    let [tcp, http] = limiters(&[
        "--tcp-allow=10.1.0.0/16,fd00::1",
        "--http-allow=10.2.0.0/16,fd00::2",
    ]);
    for (address, expected) in [
        ("10.1.0.1", [true, false]),
        ("10.2.0.1", [false, true]),
        ("fd00::1", [true, false]),
        ("fd00::2", [false, true]),
        ("127.0.0.1", [false, false]),
        ("::1", [false, false]),
    ] {
        let client = address.parse().unwrap();
        let slots = [tcp.acquire(client).await, http.acquire(client).await];
        assert_eq!(slots.map(|slot| slot.is_some()), expected, "{address}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_port_limits_the_connections_of_an_ipv6_network() {
    for limiter in limiters(&["--max-connections-per-client=2"]) {
        let mut slots = Vec::new();
        for address in ["fd00::1", "fd00::2", "fd00::3", "fd00:0:0:1::1"] {
            let acquired = limiter.acquire(address.parse().unwrap());
            let slot = tokio::time::timeout(Duration::from_secs(60), acquired).await;
            slots.push(slot.unwrap().inspect(|slot| slot.mark_used()));
        }
        assert_eq!(
            Vec::from_iter(slots.iter().map(Option::is_some)),
            [true, true, false, true]
        );
    }
}
