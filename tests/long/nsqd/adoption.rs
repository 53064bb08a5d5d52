//! Tests that the other members adopt the real nsqds of a dead member, and what they then tell operators.

use crate::support::browser::Browser;
use crate::support::certificates::CertificateAuthority;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::{assert_contains, free_port, wait_for, wait_until};

const STRANDED: &str = r#"nsqlookup_stranded_nsqds{member="c"}"#;

/// Waits until the first two members know this many nsqds, and the third member's V1 port, which differs from their own.
fn wait_until_others_know(cluster: &Cluster, nsqds: usize) {
    wait_until(
        "the others know the nsqds, and have met their member",
        || {
            cluster.members[..2].iter().all(|member| {
                let status = member.get_with_retry("/cluster/status").json();
                let members = member.get_with_retry("/cluster/members").json();
                status["producers"] == nsqds && members["members"][2]["tcp_address"].is_string()
            })
        },
    );
}

/// Each wait lasts a minute at most, and the adoptions begin 48 seconds after the third member's death.
fn wait_until_adoptions_are_near(member: &Member) {
    wait_until("the member has been away for a while", || {
        member.get_with_retry("/cluster/status").json()["members"][2]["last_contact_ms"].as_u64()
            > Some(40_000)
    });
}

#[test]
fn an_adopted_nsqd_stays_named_through_restarts_and_ends_with_its_own_list() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let (mut cluster, dir) = (Cluster::start(3, &[]), tempfile::tempdir().unwrap());
    let own = format!("127.0.0.1:{}", cluster.members[2].tcp_port);
    let ports = (free_port(), free_port());
    let flags = [
        format!("--data-path={}", dir.path().display()),
        format!("--lookupd-tcp-address={own}"),
    ];
    let start = || NsqProcess::start_at(&program, ports, flags.clone());
    // Returns the adopter.
    let wait_for_adoption = |cluster: &Cluster, nsqd: &NsqProcess| {
        let adopter =
            || (0..2).find(|index| cluster.members[*index].metric("nsqlookup_nsqd_sessions") == 1);
        let adopter = wait_for("the nsqd is adopted", || {
            // Each change makes the nsqd dial, which it otherwise does only every 15 seconds.
            nsqd.post("/topic/create?topic=dial%23ephemeral");
            nsqd.post("/topic/delete?topic=dial%23ephemeral");
            adopter().filter(|_| cluster.members[0].metric(STRANDED) == 0)
        });
        cluster.members[0].wait_until_lists("orders", &["127.0.0.1"]);
        adopter
    };
    let stop = |cluster: &Cluster, nsqd: NsqProcess| {
        drop(nsqd);
        cluster.members[0].wait_until_lists("orders", &[]);
        wait_until("the stopped nsqd is named", || {
            cluster.members[0].metric(STRANDED) == 1
        });
    };

    let nsqd = start();
    nsqd.create_channel("orders", "billing");
    wait_until_others_know(&cluster, 1);
    cluster.members[0].wait_until_lists("orders", &["127.0.0.1"]);
    cluster.members[2].kill();
    wait_until_adoptions_are_near(&cluster.members[0]);
    wait_for_adoption(&cluster, &nsqd);
    // The adopter knows that it has changed the list.
    stop(&cluster, nsqd);

    let nsqd = start();
    let adopter = wait_for_adoption(&cluster, &nsqd);
    // Its next process learns of the adoption only from the registry.
    cluster.members[adopter].restart_and_wait();
    wait_for_adoption(&cluster, &nsqd);
    stop(&cluster, nsqd);

    let nsqd = start();
    let adopter = wait_for_adoption(&cluster, &nsqd);
    assert_eq!(nsqd.lookupds().len(), 2);
    cluster.members[2].start_and_wait();
    let adopter = &cluster.members[adopter];
    wait_until("the adopter withdraws", || {
        nsqd.lookupds() == [own.as_str()] && adopter.metric("nsqlookup_nsqd_sessions") == 0
    });
    adopter.wait_until_committed();
    assert_eq!(adopter.linearizable_lookup("orders"), ["127.0.0.1"]);
}

#[test]
fn the_nsqds_of_a_dead_member_are_adopted_and_named_also_if_they_require_tls() {
    let Some(program) = find_program("nsqd") else {
        return;
    };
    let [plain_dir, tls_dir] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let authority = CertificateAuthority::new(tls_dir.path(), "nsqds");
    let files = authority.issue("nsqd");
    let flags = [
        format!("--nsqd-tls-root-ca-file={}", authority.file.display()),
        format!("--nsqd-tls-cert={}", files.certificate.display()),
        format!("--nsqd-tls-key={}", files.key.display()),
    ];
    let mut cluster = Cluster::start(3, &flags.each_ref().map(String::as_str));
    let port = cluster.members[2].tcp_port;
    let plain = NsqProcess::nsqd(&program, plain_dir.path(), &[port]);
    let tls = NsqProcess::tls_nsqd(&program, tls_dir.path(), port, &authority.file, &files);
    // Nothing responds at its HTTP port.
    let _unreachable = cluster.members[2].register_nsqd("h1", "mails", "");
    wait_until_others_know(&cluster, 3);
    cluster.members[2].kill();
    plain.create_channel("invoices", "billing");

    let member = &cluster.members[0];
    wait_until_adoptions_are_near(member);
    assert_eq!(member.metric(STRANDED), 3);
    wait_until("both are adopted", || {
        member.metric("nsqlookup_adopted_nsqds") == 2
    });
    assert_eq!(member.metric(STRANDED), 1);
    member.wait_until_lists("invoices", &["127.0.0.1"]);
    member.wait_for_log("cannot adopt an nsqd whose members are all away nsqd=h1:4150");

    let status = member.cli("status").stdout;
    assert_contains(&status, "were adopted, or found another member late");
    assert_contains(
        &status,
        "warning: h1:4150 is connected to no working member",
    );
    if let Some(mut browser) = Browser::start() {
        browser.open(&format!("http://127.0.0.1:{}/ui", member.http_port));
        browser.wait_for_texts(&["were adopted, or found", &plain.tcp_port.to_string()]);
    }
    let removal = member.cli("cluster remove c").stderr;
    for nsqd in [&plain, &tls] {
        let address = format!("127.0.0.1:{}", nsqd.tcp_port);
        assert_contains(&status, &address);
        assert_contains(
            &removal,
            &format!("{address} got its member late in the outage of c"),
        );
    }
    member.expect_log_count("cannot adopt", 1);
    // The nsqd's name leads nowhere, so that flag would not help.
    assert!(
        !member
            .log()
            .lines()
            .any(|line| line.contains("cannot adopt") && line.contains("--repair-allow"))
    );
}

#[test]
fn a_member_names_the_nsqds_that_do_not_follow_it_to_a_new_address() {
    let mut member = Member::start_single(&[]);
    let _sessions = ["h1", "h2"].map(|host| member.register_nsqd(host, "orders", ""));
    member.wait_until_committed();
    member.kill();
    member.add_flag("--broadcast-address=moved.example.org");
    member.start_and_wait();
    let _session = member.register_nsqd("h2", "orders", "");
    let log = member.wait_for_log("nsqds have not followed this member to its new address");
    assert_contains(&log, "nsqds=1 examples=h1:4150");
}
