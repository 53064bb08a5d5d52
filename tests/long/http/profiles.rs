//! Tests the profiles for `go tool pprof`.

use std::io::{Read, Write};
use std::net::TcpStream;

use flate2::read::GzDecoder;
use pprof::protos::{Message, Profile};

use crate::support::cluster::Cluster;
use crate::support::http::{self, Response};
use crate::support::{wait_for, wait_until, with_load};

#[test]
fn a_cpu_profile_names_the_busy_functions() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let mut client = http::Client::new(member.http_port);
    let request =
        || http::get_with_long_timeout(member.http_port, "/debug/pprof/profile?seconds=2");
    let response = with_load(|| drop(client.get("/topics")), request).expect("a profile");
    let profile = decode(&response, "profile");
    assert_eq!(sample_types(&profile), ["samples/count", "cpu/nanoseconds"]);
    let time: i64 = profile.sample.iter().map(|sample| sample.value[1]).sum();
    assert!(time > 0, "{time}");
    let names = functions_in_samples(&profile);
    assert!(names.iter().any(|name| name.contains("tokio")), "{names:?}");
}

#[test]
#[cfg(all(target_os = "linux", target_env = "gnu"))]
fn the_profiling_allocator_has_a_thread_that_returns_freed_memory() {
    let cluster = Cluster::start(1, &[]);
    let threads = format!("/proc/{}/task", cluster.members[0].pid().unwrap());
    wait_until("jemalloc's thread runs", || {
        std::fs::read_dir(&threads).unwrap().any(|thread| {
            let name = std::fs::read_to_string(thread.unwrap().path().join("comm"));
            name.is_ok_and(|name| name.starts_with("jemalloc_bg"))
        })
    });
}

#[test]
fn a_cpu_profile_ends_when_its_client_disconnects() {
    let cluster = Cluster::start(1, &[]);
    let port = cluster.members[0].http_port;
    let next = || http::get_with_long_timeout(port, "/debug/pprof/profile?seconds=1").unwrap();
    let token_file = cluster.members[0].data_path.join("local.token");
    let token = wait_for("the token is created", || {
        std::fs::read_to_string(&token_file).ok()
    });
    let request = format!(
        "GET /debug/pprof/profile?seconds=300 HTTP/1.1\r\nHost: test\r\nAuthorization: Bearer {}\r\n\r\n",
        token.trim()
    );
    let leaving = wait_for("the first is being taken", || {
        let mut first = TcpStream::connect(("127.0.0.1", port)).unwrap();
        first.write_all(request.as_bytes()).unwrap();
        // Otherwise this request was faster, and the first one was refused.
        (next().status == 500).then_some(first)
    });
    drop(leaving);
    wait_until("the next is taken", || next().status == 200);
}

#[test]
fn only_one_cpu_profile_runs_and_it_does_not_delay_a_shutdown() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let port = member.http_port;
    // Retries if the request below was faster.
    std::thread::spawn(move || {
        while http::get_with_long_timeout(port, "/debug/pprof/profile?seconds=300").is_some() {}
    });
    wait_until("the second is refused", || {
        let second = http::get_with_long_timeout(port, "/debug/pprof/profile?seconds=1").unwrap();
        second.status == 500 && {
            let text = "Could not enable CPU profiling: cpu profiling already in use\n";
            assert_plain_error(&second, text);
            true
        }
    });
    let many = member.get("/topics").unwrap();
    assert_eq!(many.status, 200);
    assert_eq!(cluster.members[0].terminate(), Some(0));
}

#[test]
fn a_heap_profile_names_the_allocating_functions() {
    let cluster = Cluster::start(1, &[]);
    let port = cluster.members[0].http_port;
    let response = http::get_with_long_timeout(port, "/debug/pprof/heap").unwrap();
    let profile = decode(&response, "heap");
    assert_eq!(sample_types(&profile), ["inuse_space/bytes"]);
    let bytes: i64 = profile.sample.iter().map(|sample| sample.value[0]).sum();
    assert!(bytes > 512 * 1024, "{bytes}");
    let names = functions_in_samples(&profile);
    assert!(
        names.iter().any(|name| name.contains("raftlookupd")),
        "{names:?}"
    );
}

#[test]
fn the_other_pprof_endpoints_respond_as_expected() {
    let cluster = Cluster::start(1, &["--log-prefix=[a b] "]);
    let member = &cluster.members[0];

    let index = member.get("/debug/pprof").unwrap();
    let content_type = index.header("Content-Type");
    assert_eq!(content_type, Some("text/html; charset=utf-8"));
    for named in ["profile", "heap", "cmdline"] {
        let link = format!("<a href=\"/debug/pprof/{named}");
        assert!(index.body.contains(&link), "{named} in {}", index.body);
    }
    let moved = member.get("/debug/pprof/").unwrap();
    assert_eq!(moved.header("Location"), Some("/debug/pprof"));

    let args = member.get("/debug/pprof/cmdline").unwrap().body;
    let args: Vec<&str> = args.split('\0').collect();
    assert_eq!(args[0], env!("CARGO_BIN_EXE_raftlookupd"));
    assert_eq!(args[1..], member.flags());

    for name in [
        "goroutine",
        "allocs",
        "block",
        "mutex",
        "threadcreate",
        "trace",
        "symbol",
        "x",
    ] {
        let response = member.get(&format!("/debug/pprof/{name}")).unwrap();
        assert_eq!(response.status, 404, "{name}");
        assert_eq!(response.body, r#"{"message":"NOT_FOUND"}"#, "{name}");
    }
    for seconds in ["0", "301", "-1", "soon", ""] {
        let response = member
            .get(&format!("/debug/pprof/profile?seconds={seconds}"))
            .unwrap();
        assert_eq!(response.status, 400, "{seconds}");
        assert_plain_error(&response, "seconds must be a whole number from 1 to 300\n");
    }
}

/// Asserts a plain-text error that `go tool pprof` prints.
#[track_caller]
fn assert_plain_error(response: &Response, text: &str) {
    assert_eq!(response.body, text);
    assert_eq!(response.header("X-Go-Pprof"), Some("1"));
    let content_type = response.header("Content-Type");
    assert_eq!(content_type, Some("text/plain; charset=utf-8"));
}

#[track_caller]
fn decode(response: &Response, name: &str) -> Profile {
    assert_eq!(response.status, 200, "{response:?}");
    let content_type = response.header("Content-Type");
    assert_eq!(content_type, Some("application/octet-stream"));
    let disposition = format!("attachment; filename=\"{name}\"");
    assert_eq!(response.header("Content-Disposition"), Some(&*disposition));
    let mut bytes = Vec::new();
    let mut gzip = GzDecoder::new(response.bytes.as_slice());
    gzip.read_to_end(&mut bytes).unwrap();
    Profile::decode(bytes.as_slice()).unwrap()
}

fn string_at(profile: &Profile, number: i64) -> &str {
    &profile.string_table[usize::try_from(number).unwrap()]
}

fn sample_types(profile: &Profile) -> Vec<String> {
    let types = profile.sample_type.iter();
    let text = |number| string_at(profile, number);
    types
        .map(|of| format!("{}/{}", text(of.ty), text(of.unit)))
        .collect()
}

/// Returns the names of all functions in the sampled stacks.
fn functions_in_samples(profile: &Profile) -> Vec<&str> {
    let locations = profile.sample.iter().flat_map(|sample| &sample.location_id);
    let lines = locations.flat_map(|id| {
        let location = profile.location.iter().find(|location| location.id == *id);
        &location.expect("a location").line
    });
    let names = lines.map(|line| {
        let mut functions = profile.function.iter();
        let function = functions.find(|function| function.id == line.function_id);
        string_at(profile, function.expect("a function").name)
    });
    names.collect()
}
