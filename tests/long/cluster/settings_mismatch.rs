//! Tests settings that must be the same at all members.

use crate::support::cli::{new_token, run_cli};
use crate::support::cluster::Cluster;
use crate::support::faults::health_claims::wait_for_complaint;
use crate::support::{assert_contains, wait_until};

#[test]
fn every_member_reports_a_differing_setting_until_it_is_corrected() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[1].add_flag("--tombstone-lifetime=1m");
    cluster.start_and_wait();
    for member in &cluster.members {
        // Each member names its own value first.
        let expected = match &*member.name {
            "b" => "--tombstone-lifetime is 1m0s at b, but 45s at a, c".into(),
            name => format!("--tombstone-lifetime is 45s at {name}, but 1m0s at b"),
        };
        wait_for_complaint(member, &expected);
    }
    for message in ["peer=b", "flag=--tombstone-lifetime", "own=45s", "its=1m0s"] {
        cluster.members[0].wait_for_log(message);
    }
    let wrong = &mut cluster.members[1];
    wrong.terminate();
    wrong.args.pop();
    wrong.start();
    cluster.wait_until_healthy();
}

#[test]
fn a_retention_that_is_left_at_one_member_is_reported() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.members[1].add_flag("--registration-retention=168h");
    cluster.start_and_wait();
    let expected = "--registration-retention is 0s at a, but 168h0m0s at b";
    wait_for_complaint(&cluster.members[0], expected);
    cluster.members[0].cli("status").expect_stdout(1, expected);
}

#[test]
fn differing_security_settings_are_reported_while_the_cluster_stays_healthy() {
    let directory = tempfile::tempdir().unwrap();
    let files = ["a", "b"].map(|name| directory.path().join(name));
    let mut cluster = Cluster::prepare(3, &[]);
    for (member, file) in cluster.members.iter_mut().zip(&files) {
        std::fs::write(file, "anonymous = ['read', 'cluster']\n").unwrap();
        member.add_flag(&format!("--auth-file={}", file.display()));
    }
    cluster.start_and_wait();
    let warning = "--auth-file is not set at c, but set at a, b";
    for member in &cluster.members {
        wait_until("status warns and succeeds", || {
            let status = run_cli(&[member.http_port], &["status"]);
            status.code == Some(0) && status.stdout.contains(warning)
        });
        member.wait_for_log(warning);
        let differs = |name| {
            let metric = format!("nsqlookup_security_settings_differ{{member=\"{name}\"}}");
            member.metric(&metric)
        };
        assert_eq!(["a", "b", "c"].map(differs), [0, 0, 1]);
    }
    let open = &cluster.members[2];
    let doctor = run_cli(&[open.http_port], &["doctor"]).stdout;
    assert!(doctor.contains(warning), "{doctor}");

    new_token(&files[0], "ci", "write");
    open.wait_for_log("the tokens in --auth-file");

    let address = cluster.prepare_new_member("d").peer_address();
    let added = run_cli(&[open.http_port], &["cluster", "add", "d", &address]);
    assert_contains(&added.stdout, " --auth-file=FILE");
}
