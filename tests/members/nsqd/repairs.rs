//! Tests `--repair-channels` at imitated nsqds. `src/nsqd/visits/tests` simulates the rules in more situations.

use std::net::TcpListener;
use std::sync::mpsc;
use std::time::Duration;

use crate::support::certificates::CertificateAuthority;
use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::nsqd::FakeNsqd;
use crate::support::{WAIT_TIMEOUT, assert_contains, free_port, mock_http, wait_until};

const REPAIRED: &str = "orders=0 orders/a=5 orders/b=5";
const FAILURE: &str = "cannot repair the channels of an nsqd";
const UNREACHABLE_NSQDS: &str = "nsqlookup_channel_repair_unreachable_nsqds";

/// Starts a member that knows the channels `a` and `b` of `orders`.
fn start(flags: &[&str]) -> Member {
    let member = Member::start_single(flags);
    for channel in ["a", "b"] {
        member.post_with_retry(&format!("/channel/create?topic=orders&channel={channel}"));
    }
    member
}

/// Creates the topic without a channel, and publishes five messages.
fn create_topic(nsqd: &ImitatedNsqd) {
    let mut state = nsqd.state();
    state.create("orders", "");
    state.publish("orders", 5);
}

#[test]
fn an_nsqd_is_listed_for_a_topic_only_once_it_is_safe_to_consume() {
    let member = start(&[]);
    let nsqd = ImitatedNsqd::start(&member, &["unknown"]);
    let (arrived, arrival) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    nsqd.intercept(move |path, _| {
        if path == "/topic/pause" {
            arrived.send(()).unwrap();
            let _ = released.recv();
        }
        None
    });
    create_topic(&nsqd);
    arrival.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert!(member.lists("orders", &[]) && member.lists("unknown", &["127.0.0.1"]));
    assert_eq!(
        member.metric("nsqlookup_channel_repair_withheld_registrations"),
        1
    );
    for line in [
        "explain orders".into(),
        format!("explain orders {}", nsqd.address),
    ] {
        assert_contains(&member.cli(&line).stdout, "waits for a repair");
    }
    drop(release);
    member.wait_for_log("repaired the channels of a topic");
    assert_eq!(nsqd.depths(), format!("{REPAIRED} unknown=0"));
    member.wait_until_lists("orders", &["127.0.0.1"]);
    assert_eq!(
        member.metric("nsqlookup_channel_repairs_total{result=\"repaired\"}"),
        1
    );
}

#[test]
fn a_lookup_and_a_tombstone_follow_a_withheld_register() {
    let member = start(&[]);
    // Nothing listens at the HTTP ports, so each topic is withheld until the visit fails.
    let register = || {
        let http_port = free_port();
        let mut nsqd = FakeNsqd::announce(member.tcp_port, free_port(), http_port);
        assert_eq!(nsqd.register("orders", "").unwrap(), "OK");
        (nsqd, http_port)
    };
    // On a starved machine, the visit can take longer than a request waits.
    wait_until("a lookup has waited for the REGISTER", || {
        member.wait_until_lists("orders", &[]);
        let _nsqd = register();
        member.lists("orders", &["127.0.0.1"])
    });
    wait_until("a tombstone has waited for the REGISTER", || {
        member.wait_until_lists("orders", &[]);
        let (mut nsqd, http_port) = register();
        member.post_with_retry(&format!(
            "/topic/tombstone?topic=orders&node=127.0.0.1:{http_port}"
        ));
        nsqd.register_with_retry("orders", "a");
        member.lists("orders", &[])
    });
}

#[test]
fn without_repairs_a_member_visits_no_nsqd() {
    let member = start(&["--repair-channels=off"]);
    member.wait_for_log("a single member, not replicated; repairs are off, so");
    let nsqd = ImitatedNsqd::start(&member, &["orders"]);
    member.post_with_retry("/declare?set=shop&topic=orders&channel=a");
    assert!(member.lists("orders", &["127.0.0.1"]));
    assert_eq!(
        member.metric(r#"nsqlookup_channel_repair_info{setting="off"}"#),
        1
    );
    member.cli("status").expect_stdout(0, "orders/a on 1 nsqd");
    assert_eq!(nsqd.state().requests, [""; 0]);
    member
        .cli("doctor")
        .expect_stdout(1, "With --repair-channels=on");
}

#[test]
fn plain_apply_closes_gaps_and_asks_for_the_flag_only_if_one_stays() {
    let member = start(&[]);
    let file = member.data_path.with_file_name("topics.toml");
    let apply = |channel: &str| {
        std::fs::write(
            &file,
            format!("set = 'shop'\n[topics]\norders = ['{channel}']\n"),
        )
        .unwrap();
        member
            .cli(&format!("apply {}", file.display()))
            .expect_code(0)
            .stderr
    };
    // The statistics of this many channels exceed the limit for an ordinary visit.
    let nsqd = ImitatedNsqd::start(&member, &["orders/a"]);
    for number in 0..2_000 {
        nsqd.state()
            .topic("orders")
            .channels
            .entry(format!("c{number}#ephemeral"))
            .or_default();
    }
    let notes = apply("new");
    assert!(!notes.contains("--on-nsqds"), "{notes}");
    let depths = nsqd.depths();
    assert!(depths.contains("orders/new=") && !depths.contains("orders/b="));
    nsqd.intercept(|_, _| Some((500, String::new())));
    assert_contains(&apply("refused"), "--on-nsqds");
}

#[test]
fn an_nsqd_that_fails_is_listed_and_named_once_until_it_recovers() {
    let member = start(&[]);
    let nsqd = ImitatedNsqd::start(&member, &[]);
    nsqd.intercept(|path, _| (path == "/stats").then(|| (200, "garbage".into())));
    create_topic(&nsqd);
    member.wait_until_lists("orders", &["127.0.0.1"]);
    wait_until("the member has retried", || {
        member.metric("nsqlookup_channel_repairs_total{result=\"failed\"}") > 1
    });
    assert_eq!(member.metric(UNREACHABLE_NSQDS), 1);
    member.cli("doctor").expect_stdout(
        1,
        &format!("{}: its channels cannot be repaired by", nsqd.address),
    );
    nsqd.intercept(|_, _| None);
    member.wait_for_log("can be repaired again");
    member.expect_log_count(FAILURE, 1);
    assert_eq!(nsqd.depths(), REPAIRED);
    assert_eq!(member.metric(UNREACHABLE_NSQDS), 0);
}

#[test]
fn with_commit_a_withheld_register_is_not_confirmed() {
    let member = start(&["--nsqd-ack=commit"]);
    let mut nsqd = FakeNsqd::announce(member.tcp_port, 1, free_port());
    assert_contains(
        &nsqd.register("orders", "").unwrap(),
        "E_UNAVAILABLE topic has no channels yet",
    );
    member.wait_until_lists("orders", &["127.0.0.1"]);
    nsqd.register_with_retry("orders", "");
}

#[test]
fn a_member_that_is_killed_during_a_pause_finishes_the_repair_after_its_restart() {
    let mut member = start(&[]);
    let nsqd = ImitatedNsqd::start(&member, &[]);
    let (arrived, arrival) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    nsqd.intercept(move |path, state| {
        (path == "/channel/create").then(|| {
            arrived.send(()).unwrap();
            let _ = released.recv();
            state.disconnect();
            (500, String::new())
        })
    });
    create_topic(&nsqd);
    arrival.recv_timeout(WAIT_TIMEOUT).unwrap();
    let notes = member.data_path.join("paused-topics");
    wait_until("the pause is noted", || notes.exists());
    member.kill();
    drop(release);
    nsqd.intercept(|_, _| None);
    assert_eq!(nsqd.depths(), "orders=5 (paused)");
    member.start_and_wait();
    nsqd.reconnect(&member);
    wait_until("the note is dropped", || !notes.exists());
    assert_eq!(nsqd.depths(), REPAIRED);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn a_client_cannot_aim_a_member_at_another_host_or_nsqd() {
    for (flags, is_allowed) in [
        (&[][..], false),
        (&["--repair-allow=127.0.0.3"], false),
        (&["--repair-allow=127.0.0.2"], true),
    ] {
        let member = start(flags);
        // The source address responds, because 127.0.0.2 would otherwise be tried as an address of this machine.
        let port = mock_http::serve(|_, _| (404, String::new()));
        let other_host = TcpListener::bind(("127.0.0.2", port)).unwrap();
        other_host.set_nonblocking(true).unwrap();
        let mut client = FakeNsqd::announce_host(member.tcp_port, "127.0.0.2", 1, port);
        client.register_with_retry("orders", "");
        member.wait_for_log(FAILURE);
        assert_eq!(other_host.accept().is_ok(), is_allowed, "{flags:?}");
    }
    let member = start(&[]);
    let unrelated = Member::start_single(&[]);
    let victim = ImitatedNsqd::start(&unrelated, &["orders"]);
    let mut client = FakeNsqd::announce(member.tcp_port, 1, victim.http_port);
    client.register_with_retry("orders", "");
    member.wait_for_log("another nsqd responds");
    assert!(!victim.was_changed());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn a_local_nsqd_that_does_not_listen_at_its_source_address_is_visited_at_its_broadcast_address() {
    let member = start(&[]);
    let port = free_port();
    let listener = TcpListener::bind(("127.0.0.2", port)).unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut nsqd = FakeNsqd::announce_host(member.tcp_port, "127.0.0.2", 1, port);
    nsqd.register_with_retry("orders", "");
    wait_until("the visit", || listener.accept().is_ok());
    let log = member.wait_for_log("; at its broadcast address (127.0.0.2)");
    assert_contains(&log, "at 127.0.0.1, from which it connects");
}

#[test]
fn a_real_nsqd_that_requires_tls_is_repaired_with_the_members_certificate() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let authority = CertificateAuthority::new(directory.path(), "ca");
    let files = authority.issue("nsqd");
    let ca = authority.file.display();
    let certificate = files.certificate.display();
    let key = files.key.display();
    let trust = format!("--nsqd-tls-root-ca-file={ca}");
    let without_certificate = start(&[&trust]);
    let member = start(&[
        &trust,
        &format!("--nsqd-tls-cert={certificate}"),
        &format!("--nsqd-tls-key={key}"),
    ]);
    for (member, expected) in [
        (without_certificate, "--nsqd-tls-cert"),
        (member, "channels=a,b"),
    ] {
        let _nsqd = NsqProcess::tls_nsqd(
            &program,
            directory.path(),
            member.tcp_port,
            &authority.file,
            &files,
        );
        member.wait_for_log(expected);
        member.wait_until_lists("orders", &["127.0.0.1"]);
    }
}

#[test]
fn repairs_trust_a_new_ca_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|name| CertificateAuthority::new(directory.path(), name));
    // Another member stands in for the nsqd's HTTPS port. Only after the handshake does it turn out to be no nsqd.
    let https_port = free_port();
    let [certificate, key] = new.issue("nsqd").client_tls_flags();
    let https_address = format!("--https-address=127.0.0.1:{https_port}");
    let _https = Member::start_single(&[&certificate, &key, &https_address]);
    let refusal = format!(r#"{{"message":"TLS_REQUIRED","https_port":{https_port}}}"#);
    let http_port = mock_http::serve(move |_, _| (403, refusal.clone()));

    let member = start(&[&format!("--nsqd-tls-root-ca-file={}", old.file.display())]);
    let mut nsqd = FakeNsqd::announce(member.tcp_port, 1, http_port);
    nsqd.register_with_retry("orders", "");
    let wait_for_error = |text: &str| {
        wait_until(text, || {
            member.status_field("repairs").to_string().contains(text)
        });
    };
    wait_for_error("certificate");
    std::fs::rename(&new.file, &old.file).unwrap();
    wait_for_error("it is not an nsqd");
}

#[test]
fn a_topic_stays_paused_while_a_proxy_loses_the_requests_for_its_channels() {
    let member = start(&[]);
    let nsqds = [502, 503, 504].map(|status| {
        let nsqd = ImitatedNsqd::start(&member, &[]);
        nsqd.intercept(move |_, state| {
            state
                .query
                .ends_with("channel=b")
                .then(|| (status, String::new()))
        });
        create_topic(&nsqd);
        nsqd
    });
    wait_until("all repairs have failed", || {
        member.metric(UNREACHABLE_NSQDS) == 3
    });
    for nsqd in nsqds {
        assert_eq!(nsqd.depths(), "orders=5 (paused) orders/a=0");
        nsqd.intercept(|_, _| None);
        wait_until("the repair is finished", || nsqd.depths() == REPAIRED);
    }
}

/// Stops a member whose repair has left `orders` paused.
fn stop_during_a_pause() -> (Member, ImitatedNsqd) {
    let mut member = start(&[]);
    let nsqd = ImitatedNsqd::start(&member, &[]);
    nsqd.intercept(|path, _| (path == "/channel/create").then(|| (503, String::new())));
    create_topic(&nsqd);
    member.wait_for_log(FAILURE);
    member.terminate();
    (member, nsqd)
}

#[test]
fn a_pause_that_a_member_leaves_is_logged_and_a_start_without_repairs_drops_its_note() {
    let (mut member, nsqd) = stop_during_a_pause();
    member.wait_for_log("finishes the repair only at its next start");
    let notes = member.data_path.join("paused-topics");
    assert!(notes.exists());
    member.args.push("--repair-channels=off".into());
    member.start_and_wait();
    member.wait_for_log(&format!(
        "nsqd={} topic=orders reason=\"repairs are off\"",
        nsqd.address
    ));
    wait_until("the note is dropped", || !notes.exists());
    assert_eq!(nsqd.depths(), "orders=5 (paused)");
}

#[test]
fn damaged_notes_are_dropped_without_advice_to_empty_the_member() {
    let (mut member, _nsqd) = stop_during_a_pause();
    let notes = member.data_path.join("paused-topics");
    let bytes = std::fs::read(&notes).unwrap();
    std::fs::write(&notes, &bytes[..bytes.len() - 1]).unwrap();
    member.start_and_wait();
    member.wait_for_log("cannot read which topics were paused");
    member.expect_log_count("--set-aside", 0);
    assert!(!notes.exists());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
fn an_allowed_broadcast_address_replaces_the_source_address_even_if_it_fails() {
    let member = start(&["--repair-allow=127.0.0.2"]);
    let balancer = TcpListener::bind("127.0.0.1:0").unwrap();
    balancer.set_nonblocking(true).unwrap();
    let port = balancer.local_addr().unwrap().port();
    let mut client = FakeNsqd::announce_host(member.tcp_port, "127.0.0.2", 1, port);
    client.register_with_retry("orders", "");
    member.wait_for_log(FAILURE);
    balancer.accept().unwrap_err();
}

#[test]
fn a_source_address_and_port_that_two_nsqds_share_get_no_request() {
    // It is no address of this machine, and a member never dials it.
    const ELSEWHERE: &str = "0.0.0.0";
    let mut cluster = Cluster::start(2, &[]);
    // The registry shows the other nsqd. Without a quorum, only the member's own sessions do.
    for (tcp_port, has_quorum) in [(1, true), (2, false)] {
        let balancer = TcpListener::bind("127.0.0.1:0").unwrap();
        balancer.set_nonblocking(true).unwrap();
        let http_port = balancer.local_addr().unwrap().port();
        if !has_quorum {
            cluster.members[1].kill();
        }
        let member = &cluster.members[usize::from(has_quorum)];
        let mut other = FakeNsqd::announce(member.tcp_port, tcp_port, http_port);
        if has_quorum {
            other.register_with_retry("orders", "a");
            cluster.members[0].wait_until_lists("orders", &["127.0.0.1"]);
        }
        let member = &cluster.members[0];
        let mut nsqd = FakeNsqd::announce_host(member.tcp_port, ELSEWHERE, tcp_port, http_port);
        nsqd.register("orders", "").unwrap();
        member.wait_for_log(&format!("127.0.0.1:{tcp_port} also connects from there"));
        balancer.accept().unwrap_err();
    }
}

#[test]
fn an_nsqd_on_the_members_machine_is_repaired_although_another_also_comes_from_loopback() {
    let cluster = Cluster::start(2, &[]);
    let [member, other_member] = [&cluster.members[0], &cluster.members[1]];
    let nsqd = ImitatedNsqd::start(member, &[]);
    let mut other = FakeNsqd::announce_host(other_member.tcp_port, "host2", 4150, nsqd.http_port);
    other.register_with_retry("orders", "a");
    member.wait_until_lists("orders", &["host2"]);
    create_topic(&nsqd);
    member.wait_for_log("repaired the channels of a topic");
    assert_eq!(nsqd.depths(), "orders=0 orders/a=5");
    member.expect_log_count(FAILURE, 0);
}

#[test]
fn a_predecessor_from_before_a_restart_is_not_taken_for_a_second_nsqd() {
    let mut member = start(&[]);
    let http = TcpListener::bind("127.0.0.1:0").unwrap();
    http.set_nonblocking(true).unwrap();
    let http_port = http.local_addr().unwrap().port();
    let mut old = FakeNsqd::announce_host(member.tcp_port, "old", 4150, http_port);
    old.register_with_retry("orders", "a");
    member.wait_until_committed();
    member.kill();
    member.start_and_wait();
    let mut new = FakeNsqd::announce_host(member.tcp_port, "new", 4150, http_port);
    new.register_with_retry("orders", "");
    wait_until("the visit", || {
        http.accept().is_ok() || member.log().contains(FAILURE)
    });
    member.expect_log_count("also connects from there", 0);
}

#[test]
fn a_pause_may_take_longer_than_other_requests() {
    let member = start(&[]);
    let nsqd = ImitatedNsqd::start(&member, &[]);
    nsqd.intercept(|path, _| {
        if path == "/topic/pause" {
            std::thread::sleep(Duration::from_secs(6));
        }
        None
    });
    create_topic(&nsqd);
    member.wait_for_log("repaired the channels of a topic");
    member.expect_log_count(FAILURE, 0);
}

#[test]
fn a_gap_is_not_closed_without_a_quorum() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.members[0].wait_for_history();
    let nsqd = ImitatedNsqd::start(&cluster.members[0], &["orders/a"]);
    nsqd.intercept(|_, _| Some((500, String::new())));
    cluster.members[0].post_with_retry("/declare?set=shop&topic=orders&channel=b");
    cluster.members[0].wait_for_log(FAILURE);
    cluster.members[1].kill();
    nsqd.intercept(|_, _| None);
    cluster.members[0].wait_for_log("can be repaired again");
    assert!(!nsqd.was_changed());
    cluster.members[1].start();
    wait_until("the gap is closed", || nsqd.depths().contains("orders/b"));
}

#[test]
fn a_topic_that_is_unregistered_during_its_visit_is_not_listed() {
    let member = start(&[]);
    let nsqd = ImitatedNsqd::start(&member, &[]);
    nsqd.intercept(|path, state| {
        if path == "/stats" {
            state.change("/topic/delete");
        }
        None
    });
    create_topic(&nsqd);
    wait_until("the visit has ended", || {
        member.status().unwrap()["repairs"]["unchecked_nsqds"] == 0
    });
    assert!(member.lists("orders", &[]));
}

#[test]
fn a_failing_nsqd_is_listed_and_forgotten_with_its_session() {
    let member = start(&[]);
    let mut nsqd = FakeNsqd::announce(member.tcp_port, 1, free_port());
    assert_eq!(nsqd.register("orders", "").unwrap(), "OK");
    wait_until("the visit has failed", || {
        member.metric(UNREACHABLE_NSQDS) == 1
    });
    member.wait_until_lists("orders", &["127.0.0.1"]);
    drop(nsqd);
    wait_until("the nsqd is forgotten", || {
        member.metric(UNREACHABLE_NSQDS) == 0
    });
}

#[test]
fn a_member_with_an_old_registry_withholds_any_new_topic_but_not_the_ping_after_it() {
    // Only with `commit` does the response show that a REGISTER is withheld.
    let mut cluster = Cluster::start(2, &["--nsqd-ack=commit"]);
    let announce = |member: &Member| FakeNsqd::announce(member.tcp_port, 1, free_port());
    let mut nsqd = announce(&cluster.members[0]);
    nsqd.register_with_retry("orders", "a");
    cluster.members[0].wait_until_lists("orders", &["127.0.0.1"]);
    cluster.members[1].kill();
    let member = &mut cluster.members[0];
    member.terminate();
    member.start();
    let is_listed = || {
        member
            .get("/lookup?topic=orders")
            .is_some_and(|response| response.body.contains("127.0.0.1"))
    };
    wait_until("the member serves its old registry", is_listed);
    let mut nsqd = announce(member);
    nsqd.send(b"REGISTER unknown\nPING\n").unwrap();
    assert_contains(&nsqd.read_response().unwrap(), "topic has no channels yet");
    assert_eq!(nsqd.read_response().unwrap(), "OK");
    wait_until(
        "the PING hides the topic that the session has not registered",
        || !is_listed(),
    );
}

#[test]
fn the_status_of_one_member_shows_where_repairs_are_off_or_fail() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[2].add_flag("--repair-channels=off");
    cluster.start_and_wait();
    let [asked, failing, off] = &cluster.members[..] else {
        unreachable!()
    };
    asked.wait_for_log("members, replicated\n");
    off.wait_for_log("members, replicated; repairs are off, so");
    let wait_for_warning = |text: String| {
        wait_until(&text, || {
            let stdout = asked.cli("status").stdout;
            stdout.contains(&text) && stdout.ends_with("\nhealthy\n")
        });
    };
    wait_for_warning(format!("repairs are off at {} but on at", off.name));
    assert!(!asked.cli("status").stdout.contains("repairs fail"));
    failing.post_with_retry("/channel/create?topic=orders&channel=a");
    failing.wait_until_lists("orders", &[]);
    let mut nsqd = FakeNsqd::announce(failing.tcp_port, free_port(), free_port());
    nsqd.register_with_retry("orders", "");
    wait_for_warning(format!("repairs fail at {}, so", failing.name));
}
