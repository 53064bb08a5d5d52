//! Tests that the other members adopt the real nsqds of a dead member, and what they then tell operators.

use crate::support::browser::Browser;
use crate::support::certificates::CertificateAuthority;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsq_programs::{NsqProcess, find_program};
use crate::support::{assert_contains, wait_until};

const STRANDED: &str = r#"nsqlookup_stranded_nsqds{member="c"}"#;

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
    wait_until(
        "the others know the nsqds, and have met their member",
        || {
            cluster.members[..2].iter().all(|member| {
                let status = member.get_with_retry("/cluster/status").json();
                status["producers"] == 3 && status["members"][2]["last_contact_ms"].is_u64()
            })
        },
    );
    cluster.members[2].kill();
    plain.create_channel("invoices", "billing");

    let member = &cluster.members[0];
    // Each wait lasts a minute at most, and the adoptions begin after 48 seconds.
    wait_until("the member has been away for a while", || {
        member.get_with_retry("/cluster/status").json()["members"][2]["last_contact_ms"].as_u64()
            > Some(40_000)
    });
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
