//! Tests misconfiguration, damage and hostile input: errors are one clear line, and bad input does
//! no harm.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

/// Asserts that the member exits with this status, and logs exactly one line that contains this text.
#[track_caller]
fn refuses(member: &mut Member, code: i32, text: &str) {
    let (exit, log) = member.run_to_its_end();
    assert_eq!(exit, Some(code), "{log}");
    let lines: Vec<&str> = log.lines().filter(|line| line.contains(text)).collect();
    assert_eq!(lines.len(), 1, "{text:?} in:\n{log}");
}

#[test]
fn a_taken_port_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    for which in ["tcp", "http", "peer"] {
        let mut member = Member::new(which, folder.path());
        match which {
            "tcp" => member.tcp = port,
            "http" => member.http = port,
            _ => member.peer = port,
        }
        refuses(&mut member, 1, &format!("listen (127.0.0.1:{port}) failed"));
        assert!(
            !member.data_path.exists(),
            "nothing is touched on disk before"
        );
    }
}

#[test]
fn an_unusable_data_path_is_named() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    std::fs::write(folder.path().join("file"), b"").unwrap();
    member.data_path = folder.path().join("file").join("data");
    let path = member.data_path.display().to_string();
    refuses(&mut member, 74, &path);
}

#[test]
fn a_data_path_in_use_is_refused() {
    let cluster = Cluster::start(1, &[]);
    let folder = tempfile::tempdir().unwrap();
    let mut second = Member::new("a", folder.path());
    second.data_path.clone_from(&cluster.members[0].data_path);
    refuses(&mut second, 74, "is in use by another process");
    cluster.members[0].wait_ready();
}

#[test]
fn data_of_another_member_is_refused() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.members[0].kill();
    cluster.members[1].kill();
    let path = cluster.members[1].data_path.clone();
    cluster.members[0].data_path = path;
    refuses(
        &mut cluster.members[0],
        1,
        r#"holds the data of member "b""#,
    );
}

#[test]
fn members_of_two_clusters_refuse_each_other() {
    let mut one = Cluster::start(3, &[]);
    let mut other = Cluster::start(3, &[]);
    // A member of the other cluster takes over the address of a member.
    one.members[2].kill();
    other.members[2].kill();
    other.members[2].peer = one.members[2].peer;
    other.members[2].start();
    wait_until("somebody says so", || {
        let said = "different clusters";
        one.members[..2]
            .iter()
            .any(|member| member.log().contains(said))
            && other.members[2].log().contains(said)
    });
    let mut nsqd = one.members[0].nsqd("h1");
    nsqd.registered("orders", "");
    assert_eq!(one.members[1].lookup("orders").unwrap(), ["h1"]);
}

#[test]
fn different_member_lists_are_refused() {
    let mut cluster = Cluster::prepare(3, &[]);
    let shorter = format!(
        "--initial-cluster=a=127.0.0.1:{},b=127.0.0.1:{}",
        cluster.members[0].peer, cluster.members[1].peer
    );
    *cluster.members[1].args.last_mut().unwrap() = shorter;
    cluster.members[1].start();
    cluster.members[0].start();
    // The member that contacts the other first exits. The other waits for it to return with a matching list.
    wait_until("one of the two ends and says why", || {
        cluster.members[..2].iter_mut().any(|member| {
            !member.is_running() && member.log().contains("was started with a different list")
        })
    });
}

#[test]
fn a_running_member_is_not_replaced_by_one_with_its_name() {
    let cluster = Cluster::start(3, &[]);
    let mut nsqd = cluster.members[1].nsqd("h1");
    nsqd.registered("orders", "");
    let folder = tempfile::tempdir().unwrap();
    let mut double = Member::new("b", folder.path());
    double.args.clone_from(&cluster.members[1].args);
    refuses(&mut double, 1, "a member called b is running");
    assert_eq!(cluster.members[0].lookup("orders").unwrap(), ["h1"]);
}

#[test]
fn one_wrong_address_does_not_lead_into_another_cluster() {
    let cluster = Cluster::start(3, &[]);
    let folder = tempfile::tempdir().unwrap();
    let mut stranger = Member::new("c", folder.path());
    let other = Member::new("a", folder.path());
    let prod = &cluster.members;
    for (list, said) in [
        (
            format!("a=127.0.0.1:{},b=127.0.0.1:{}", other.peer, prod[0].peer),
            "the address of b leads to a member called a",
        ),
        (
            format!("a=127.0.0.1:{},b=127.0.0.1:{}", other.peer, prod[1].peer),
            "a is listed at",
        ),
    ] {
        stranger.args = vec![format!(
            "--initial-cluster={list},c=127.0.0.1:{}",
            stranger.peer
        )];
        refuses(&mut stranger, 1, said);
    }
    let status = prod[0].status().unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 3, "{status}");
    assert_eq!(status["members"][2]["id"], 3, "{status}");
}

#[test]
fn a_log_without_its_identity_is_refused() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    assert_eq!(member.terminate(), Some(0));
    std::fs::remove_file(member.data_path.join("identity")).unwrap();
    refuses(member, 74, "its identity is missing");
}

/// Starts a member and registers 200 topics.
fn with_topics(snapshot_count: &str) -> Cluster {
    let cluster = Cluster::start(1, &[snapshot_count]);
    let mut nsqd = cluster.members[0].nsqd("h1");
    for number in 0..200 {
        nsqd.registered(&format!("t{number}"), "");
    }
    cluster
}

#[test]
fn a_damaged_log_is_refused_if_no_snapshot_covers_it() {
    let mut cluster = with_topics("--snapshot-count=10000");
    let member = &mut cluster.members[0];
    // Stop gracefully, because the hard state may not cover the last second before a crash.
    assert_eq!(member.terminate(), Some(0));
    let files = files_below(&member.data_path);
    damage(&member.data_path.join("log"));
    let (code, lines) = member.run_to_its_end();
    assert_eq!(code, Some(74), "{lines}");
    assert!(lines.contains("damaged"), "{lines}");
    assert!(!lines.contains("panicked"), "{lines}");
    assert_eq!(files_below(&member.data_path), files, "nothing is deleted");
}

#[test]
fn damaged_tables_are_rebuilt() {
    let mut cluster = with_topics("--snapshot-count=50");
    let member = &mut cluster.members[0];
    // Before the first snapshot, the tables are almost empty.
    wait_until("a snapshot", || member.log().contains("snapshot taken"));
    assert_eq!(member.terminate(), Some(0));
    damage(&member.data_path.join("sled"));
    member.start();
    for number in [0, 100, 199] {
        let path = format!("/channels?topic=t{number}");
        wait_until("the registry is there", || {
            member.get(&path).is_some_and(|answer| answer.status == 200)
        });
    }
    assert!(member.log().contains("rebuilt"), "{}", member.log());
    let kept = files_below(&member.data_path.join("sled.damaged"));
    assert!(!kept.is_empty(), "what was set aside");
}

/// Overwrites the middle of the largest file with zeros.
fn damage(folder: &std::path::Path) {
    let files = files_below(folder);
    let length = |file: &std::path::PathBuf| file.metadata().unwrap().len();
    let largest = files.into_iter().max_by_key(length).unwrap();
    let mut damaged = std::fs::read(&largest).unwrap();
    // The unused part of the file consists of zeros.
    let used = 1 + damaged.iter().rposition(|byte| *byte != 0).unwrap();
    damaged[used / 4..used * 3 / 4].fill(0);
    std::fs::write(&largest, &damaged).unwrap();
}

fn files_below(folder: &std::path::Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

#[test]
fn garbage_on_any_port_does_no_harm() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let noise: Vec<u8> = (0..1_000_000u32)
        .map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect();
    let endless_line = [b"  V1".as_slice(), &vec![b'a'; 4_000_000]].concat();
    let endless_header = [b"GET /".as_slice(), &vec![b'a'; 4_000_000]].concat();
    let forged_length = [b"  V1IDENTIFY\n".as_slice(), &u32::MAX.to_be_bytes()].concat();
    let huge_length = [b"  V1IDENTIFY\n".as_slice(), &i32::MAX.to_be_bytes()].concat();
    let binary_post = [
        b"POST /raft/vote HTTP/1.1\r\nHost: x\r\nContent-Length: 1000000\r\n\r\n".as_slice(),
        &noise,
    ]
    .concat();
    for port in [member.tcp, member.http, member.peer] {
        for bytes in [
            &noise,
            &endless_line,
            &endless_header,
            &forged_length,
            &huge_length,
            &binary_post,
        ] {
            let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
            stream
                .set_read_timeout(Some(std::time::Duration::from_secs(10)))
                .unwrap();
            // The member may close at any time.
            let _ = stream.write_all(bytes);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let mut answer = Vec::new();
            let read = stream.read_to_end(&mut answer);
            let gave_up = read.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
            assert!(!gave_up, "neither an answer nor a close");
        }
    }
    let log = member.log();
    assert!(!log.contains("panicked"), "{log}");
    let mut nsqd = member.nsqd("h1");
    nsqd.registered("orders", "");
    assert!(cluster.members[0].is_running());
}

#[test]
fn connections_above_the_limit_are_refused_to_the_client_with_the_most() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    member.prelude = "ulimit -n 80".into();
    member.start();
    member.wait_ready();
    let most = member.metric("nsqlookup_connections_limit{interface=\"tcp\"}");
    assert!((1..80).contains(&most), "{most}");
    let connect = || TcpStream::connect(("127.0.0.1", member.tcp)).unwrap();
    let crowd: Vec<TcpStream> = (0..100).map(|_| connect()).collect();
    wait_until("all connections are taken", || {
        member.metric("nsqlookup_connections{interface=\"tcp\"}") == most
    });
    assert_eq!(member.get("/topics").unwrap().status, 200);

    drop(crowd);
    wait_until("the connections have ended", || {
        member.metric("nsqlookup_connections{interface=\"tcp\"}") == 0
    });
    let mut nsqd = member.nsqd("h1");
    nsqd.registered("orders", "");
    assert_eq!(member.lookup("orders").unwrap(), ["h1"]);
    let log = member.log();
    let said = log
        .matches("WARNING: TCP: connection limit reached")
        .count();
    assert_eq!(said, 1, "{log}");
}

#[test]
fn a_closed_log_does_not_stop_a_member() {
    let folder = tempfile::tempdir().unwrap();
    for prelude in ["exec 2>&-", "exec 2>/dev/full"] {
        let mut member = Member::new("a", folder.path());
        member.prelude = prelude.into();
        member.start();
        member.wait_ready();
        member.nsqd("h1").registered("orders", "");
        assert_eq!(member.terminate(), Some(0), "{prelude}");
    }
}

#[test]
fn an_unread_log_does_not_block_a_member() {
    let mut cluster = Cluster::start(1, &[]);
    let member = &mut cluster.members[0];
    assert_eq!(member.terminate(), Some(0));
    // The shell holds both ends of the pipe.
    let pipe = member.data_path.with_extension("pipe");
    member.prelude = format!("mkfifo {0}; exec 9<>{0} 2>&9", pipe.display());
    member.start();
    member.wait_ready();
    // Each request logs a line, and a pipe holds 64 KiB.
    for _ in 0..1000 {
        member.get("/lookup?topic=unknown").unwrap();
    }
    member.nsqd("h1").registered("orders", "");
    assert_eq!(member.metric("nsqlookup_log_lines_lost_total"), 0);
    assert_eq!(member.terminate(), Some(0));
}

#[test]
fn a_full_disk_ends_the_member_with_one_plain_line() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    // Limits the size of files. SIGXFSZ is ignored, because a full disk does not send it.
    member.prelude = "trap '' XFSZ; ulimit -f 4096".into();
    member.start();
    member.wait_ready();
    let mut nsqd = member.nsqd("h1");
    for round in 0..5_000 {
        let line = |number| format!("REGISTER t{round}-{number:050}\n");
        let lines: String = (0..200).map(line).collect();
        if nsqd.send(lines.as_bytes()).is_err() || (0..200).any(|_| nsqd.answer().is_err()) {
            break;
        }
    }
    assert_eq!(member.wait_for_exit(), Some(74), "{}", member.log());
    let log = member.log();
    let last: Vec<&str> = log
        .lines()
        .filter(|line| line.contains(" FATAL: "))
        .collect();
    assert_eq!(last.len(), 1, "{log}");
    let (_, text) = last[0].split_once(" FATAL: ").unwrap();
    assert!(
        text.starts_with("cannot continue: the store failed: cannot "),
        "{text}"
    );
    assert!(text.contains("File too large"), "{text}");
}

#[test]
fn missing_members_are_named_with_the_reason() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[0].start();
    let (b, c) = (cluster.members[1].peer, cluster.members[2].peer);
    let said = format!(
        "missing=\"b at 127.0.0.1:{b}: connection refused, c at 127.0.0.1:{c}: connection refused\""
    );
    wait_until("it says who is missing", || {
        cluster.members[0].log().contains(&said)
    });
}

#[test]
fn inconsistent_settings_are_reported_like_invalid_values() {
    let folder = tempfile::tempdir().unwrap();
    for (flags, text) in [
        (
            &["--heartbeat-interval=0"][..],
            "invalid value \"0s\" for heartbeat-interval: must be at least 1ms",
        ),
        (
            &["--heartbeat-interval=1s", "--election-timeout=250ms..400ms"],
            "shorter than the shortest election-timeout, 250ms",
        ),
        (
            &["--heartbeat-interval=soon"],
            "invalid value \"soon\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--election-timeout=600ms..300ms"],
            "invalid value \"600ms..300ms\" for flag -election-timeout: the first must be",
        ),
        (
            &["--initial-cluster=x=h:1"],
            "invalid value \"a\" for name: must be a name that initial-cluster lists: x",
        ),
    ] {
        let mut member = Member::new("a", folder.path());
        member.args = flags.iter().map(ToString::to_string).collect();
        refuses(&mut member, 2, text);
    }
}
