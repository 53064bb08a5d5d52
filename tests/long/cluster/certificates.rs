//! Tests what operators see when a certificate expires, or when its renewal goes wrong.

use tempfile::TempDir;

use crate::support::certificates::CertificateAuthority;
use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::{free_port, wait_until};

#[test]
fn every_member_warns_about_an_expiry_without_failing() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let mut cluster = Cluster::prepare(2, &[]);
    for (member, expiry_year) in cluster.members.iter_mut().zip([2100, 2020]) {
        let issued = ca.issue_for(&member.name, "127.0.0.1", expiry_year);
        member.args.extend(issued.client_tls_flags());
        member.add_flag(&format!("--https-address=127.0.0.1:{}", free_port()));
        member.start();
    }
    let ports = cluster.http_ports();
    let wait_for_warning = |command, is_expected| {
        wait_until(
            &format!("{command} succeeds, with a warning: {is_expected}"),
            || {
                let output = run_cli(&ports, &[command]);
                let warning = "warning: the certificate in --tls-cert of b expired";
                output.code == Some(0) && output.stdout.contains(warning) == is_expected
            },
        );
    };
    wait_for_warning("status", true);
    wait_for_warning("doctor", true);
    ca.issue("b");
    wait_for_warning("status", false);
}

#[test]
fn a_renewal_for_another_host_is_not_used() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let flags = ca.issue("members").peer_tls_flags(&ca.file);
    let cluster = Cluster::start(2, &flags.each_ref().map(String::as_str));
    ca.issue_for("members", "elsewhere.example", 2100);
    wait_until("status reports the refusal at both members", || {
        let status = run_cli(&[cluster.members[0].http_port], &["status"]).stdout;
        let reason = "is not valid for 127.0.0.1, only for DNS:elsewhere.example";
        status.matches(reason).count() == 2
    });
    for member in &cluster.members {
        assert!(!member.log().contains("using the changed files"));
        member.post_with_retry("/topic/create?topic=orders");
    }
}
