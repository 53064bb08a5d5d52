//! Tests cluster secrets and TLS: which peers and clients are accepted, how secrets and certificates are rotated, and what
//! operators see when a certificate expires or its renewal goes wrong.

use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, io};

use raftlookupd_test_kit::skip::skip;
use rustls::ClientConfig;
use tempfile::TempDir;

use crate::support::certificates::{CertificateAuthority, CertificateFiles, connect_tls};
use crate::support::cli::{program_command, run_cli, run_command, run_program};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsqd::identify_bytes;
use crate::support::{assert_contains, free_port, wait_until, with_load};

const OLD_SECRET: &str = "the first secret of this cluster, which is long enough";
const NEW_SECRET: &str = "the second secret of this cluster, which is long enough";

const ONE_SECRET_MESSAGE: &str =
    "only one of the two members has a cluster secret: start all members with the same";

fn write_secret(dir: &Path, name: &str, lines: &[&str]) -> PathBuf {
    let file = dir.join(format!("{name}.secret"));
    fs::write(&file, lines.join("\n")).unwrap();
    file
}

fn secret_flag(file: &Path) -> String {
    format!("--cluster-secret-file={}", file.display())
}

/// Adds a member to the membership. Retries while there is no quorum, which is not a failure on a busy machine.
fn add_to_membership(cluster: &Cluster, member: &Member) {
    let (name, port) = (&member.name, member.peer_port);
    let add = format!("/cluster/add?name={name}&address=127.0.0.1:{port}");
    wait_until(&add, || cluster.members[0].try_post(&add));
}

/// Starts a member that the cluster expects, and waits until both sides log why it is rejected.
fn assert_rejected(
    cluster: &Cluster,
    name: &str,
    flags: &[String],
    [outsider_message, cluster_message]: [&str; 2],
) {
    let mut outsider = cluster.prepare_new_member(name);
    add_to_membership(cluster, &outsider);
    outsider.args.extend(flags.iter().cloned());
    outsider.start();
    outsider.wait_for_log(outsider_message);
    wait_for_log_at_any_member(cluster, cluster_message);
    assert!(outsider.status().is_none(), "{name} has joined");
}

fn wait_for_log_at_any_member(cluster: &Cluster, text: &str) {
    wait_until(&format!("a member logs {text:?}"), || {
        let mut members = cluster.members.iter();
        members.any(|member| member.log().contains(text))
    });
}

#[test]
fn only_processes_with_the_secret_become_members() {
    let dir = TempDir::new().unwrap();
    let right = write_secret(dir.path(), "right", &[OLD_SECRET]);
    let cluster = Cluster::start(3, &[&secret_flag(&right)]);
    let wrong = write_secret(dir.path(), "wrong", &[NEW_SECRET]);
    assert_rejected(&cluster, "without", &[], [ONE_SECRET_MESSAGE; 2]);
    let different =
        "the two members have different cluster secrets: start all members with the same";
    let wrong = [secret_flag(&wrong)];
    assert_rejected(&cluster, "wrong", &wrong, [different; 2]);

    let mut accepted = cluster.prepare_new_member("welcome");
    add_to_membership(&cluster, &accepted);
    accepted.args.push(secret_flag(&right));
    accepted.start_and_wait();
    for member in &cluster.members {
        assert!(!member.log().contains(OLD_SECRET));
        let cmdline = member.get("/debug/pprof/cmdline").unwrap().body;
        assert!(cmdline.contains("right.secret") && !cmdline.contains(OLD_SECRET));
    }
}

#[test]
fn a_member_with_a_secret_cannot_join_a_cluster_without_one() {
    let dir = TempDir::new().unwrap();
    let secret = write_secret(dir.path(), "secret", &[OLD_SECRET]);
    let cluster = Cluster::start(3, &[]);
    let flags = [secret_flag(&secret)];
    assert_rejected(&cluster, "with", &flags, [ONE_SECRET_MESSAGE; 2]);
}

#[test]
fn only_processes_with_a_certificate_of_the_ca_become_members() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let issued = ca.issue("members");
    let flags = issued.peer_tls_flags(&ca.file);
    let cluster = Cluster::start(3, &flags.each_ref().map(String::as_str));

    let only_one = "only one of the two members uses TLS: start all members with --peer-tls-cert";
    let messages = [only_one, "does not use TLS: configure TLS"];
    assert_rejected(&cluster, "plain", &[], messages);
    let foreign = CertificateAuthority::new(dir.path(), "foreign");
    let issued = foreign.issue("other");
    let mut useless = cluster.prepare_new_member("useless");
    useless.args.extend(issued.peer_tls_flags(&ca.file));
    useless.expect_failed_start(1, "the other members would refuse this certificate");
    // The new member trusts both authorities, but the existing members trust only their own.
    let both = dir.path().join("both.pem");
    let authorities = [&ca.file, &foreign.file].map(|file| std::fs::read_to_string(file).unwrap());
    std::fs::write(&both, authorities.concat()).unwrap();
    let other = issued.peer_tls_flags(&both);
    let messages = [
        "whose CA it does not trust",
        "a CA that is not trusted here",
    ];
    assert_rejected(&cluster, "foreign", &other, messages);
    let expired = ca
        .issue_for("expired", "127.0.0.1", 2020)
        .peer_tls_flags(&ca.file);
    let messages = ["which has expired", "certificate has expired: renew it"];
    assert_rejected(&cluster, "expired", &expired, messages);
    // The members dial back to verify the new member, and find a certificate that is not valid for its address.
    let elsewhere = ca
        .issue_for("elsewhere", "h9.example", 2100)
        .peer_tls_flags(&ca.file);
    let mut outsider = cluster.prepare_new_member("elsewhere");
    add_to_membership(&cluster, &outsider);
    outsider.args.extend(elsewhere);
    outsider.start();
    wait_for_log_at_any_member(&cluster, "not valid for 127.0.0.1, only for DNS:h9.example");
}

/// Sends a request by HTTPS, and returns the status line.
fn https_status_line(port: u16, config: &Arc<ClientConfig>, target: &str) -> io::Result<String> {
    let mut stream = connect_tls(port, config);
    let request = format!("GET {target} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response).into_owned();
    Ok(response.lines().next().unwrap_or_default().into())
}

/// Identifies an nsqd over TLS.
fn identify_over_tls(port: u16, config: &Arc<ClientConfig>) -> io::Result<String> {
    let mut stream = connect_tls(port, config);
    stream.write_all(b"  V1")?;
    stream.write_all(&identify_bytes("h1"))?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Prepares a member with a certificate of this authority, and returns it with its HTTPS port.
fn member_with_https(dir: &Path, ca: &CertificateAuthority) -> (Member, u16) {
    let mut member = Member::new("a", dir);
    let port = free_port();
    member.args.extend(ca.issue("a").client_tls_flags());
    member.add_flag(&format!("--https-address=127.0.0.1:{port}"));
    (member, port)
}

#[test]
fn https_and_v1_over_tls_are_served_next_to_plain_clients() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let (mut member, port) = member_with_https(dir.path(), &ca);
    member.start_and_wait();
    let trusting = ca.client_config(None);
    let status = https_status_line(port, &trusting, "/ping").unwrap();
    assert_eq!(status, "HTTP/1.1 200 OK");
    let identity = identify_over_tls(member.tcp_port, &trusting).unwrap();
    assert_contains(&identity, "broadcast_address");
    // Plain clients are still served.
    let _nsqd = member.register_nsqd("h2", "orders", "billing");
    assert_eq!(member.lookup("orders").unwrap(), ["h2"]);
    // As in plain HTTP, a # in a target is data.
    let other_topic = https_status_line(port, &trusting, "/lookup?topic=orders#ephemeral");
    assert_eq!(other_topic.unwrap(), "HTTP/1.1 404 Not Found");
    let other = CertificateAuthority::new(dir.path(), "other").client_config(None);
    assert!(https_status_line(port, &other, "/ping").is_err());
    // A plain HTTP request on the HTTPS port gets no response.
    assert!(crate::support::http::request(port, "GET", "/ping").is_none());
    let metric = "nsqlookup_certificate_expiry_timestamp_seconds{file=\"tls-cert\"} 4102444800";
    assert!(member.get("/metrics").unwrap().body.contains(metric));
}

#[test]
fn client_certificates_can_be_required() {
    let dir = TempDir::new().unwrap();
    let ca = CertificateAuthority::new(dir.path(), "ca");
    let (mut member, port) = member_with_https(dir.path(), &ca);
    member.add_flag("--tls-client-auth-policy=require-verify");
    member.add_flag(&format!("--tls-root-ca-file={}", ca.file.display()));
    member.start_and_wait();
    let foreign = CertificateAuthority::new(dir.path(), "foreign");
    let right = ca.issue("right");
    for (identity, is_served) in [
        (None, false),
        (Some(foreign.issue("foreigner")), false),
        (Some(ca.issue_for("expired", "h1", 2020)), false),
        (Some(right), true),
    ] {
        let config = ca.client_config(identity.as_ref());
        let served =
            https_status_line(port, &config, "/ping").is_ok_and(|line| line.contains("200"));
        assert_eq!(served, is_served, "{identity:?}");
        let identified = identify_over_tls(member.tcp_port, &config).is_ok();
        assert_eq!(identified, is_served, "{identity:?}");
    }
}

/// Three members with a cluster secret, peer TLS and HTTPS, each with its own files.
struct SecureCluster {
    cluster: Cluster,
    dir: TempDir,
    ca: CertificateAuthority,
    https_ports: Vec<u16>,
}

impl SecureCluster {
    fn start() -> SecureCluster {
        let dir = TempDir::new().unwrap();
        let ca = CertificateAuthority::new(dir.path(), "ca");
        let mut cluster = Cluster::prepare(3, &[]);
        let https_ports: Vec<u16> = (0..3).map(|_| free_port()).collect();
        for (member, port) in cluster.members.iter_mut().zip(&https_ports) {
            let secret = write_secret(dir.path(), &member.name, &[OLD_SECRET]);
            let issued = ca.issue(&member.name);
            member.args.push(secret_flag(&secret));
            member.args.extend(issued.peer_tls_flags(&ca.file));
            member.args.extend(issued.client_tls_flags());
            member.add_flag(&format!("--https-address=127.0.0.1:{port}"));
            member.start();
        }
        cluster.wait_ready();
        SecureCluster {
            cluster,
            dir,
            ca,
            https_ports,
        }
    }
}

#[test]
fn secrets_and_certificates_are_rotated_without_a_failed_lookup() {
    let mut secure = SecureCluster::start();
    let members = &secure.cluster.members;
    let _nsqd = members[0].register_nsqd("h1", "orders", "billing");
    for member in members {
        member.wait_until_lists("orders", &["h1"]);
    }
    let lookups = AtomicUsize::new(0);
    let look_up = || {
        for member in members {
            assert!(member.lists("orders", &["h1"]), "{}", member.name);
            lookups.fetch_add(1, Ordering::Relaxed);
        }
        std::thread::sleep(std::time::Duration::from_millis(5));
    };
    with_load(look_up, || {
        rotate_files(&secure);
        wait_until("enough lookups", || lookups.load(Ordering::Relaxed) > 50);
    });

    // New connections use the new files only.
    secure.ca.issue("a");
    for member in &mut secure.cluster.members {
        member.restart_and_wait();
    }
}

/// Rotates the secret and all certificates, and then damages the certificate of member a.
fn rotate_files(secure: &SecureCluster) {
    let used = "using the changed files";
    let mut changes = 0;
    for lines in [
        &[OLD_SECRET, NEW_SECRET][..],
        &[NEW_SECRET, OLD_SECRET],
        &[NEW_SECRET],
    ] {
        changes += 1;
        for member in &secure.cluster.members {
            write_secret(secure.dir.path(), &member.name, lines);
            member.signal("HUP");
            member.wait_for_log_count(used, changes);
        }
    }
    for member in &secure.cluster.members {
        // The member reloads the files for both peers and clients.
        secure.ca.issue(&member.name);
        member.signal("HUP");
        member.wait_for_log_count(used, changes + 2);
    }
    let file = secure.dir.path().join("a.crt");
    fs::write(&file, "garbage").unwrap();
    let a = &secure.cluster.members[0];
    a.wait_for_log_count("cannot use the changed files, keeping the previous ones", 2);
}

#[test]
fn commands_reach_a_cluster_over_https() {
    let secure = SecureCluster::start();
    let ports = secure.https_ports.iter();
    let urls = Vec::from_iter(ports.map(|port| format!("https://127.0.0.1:{port}")));
    let endpoints = urls.join(",");
    let ca = format!("--ca-file={}", secure.ca.file.display());
    let endpoints_flag = format!("--endpoints={endpoints}");
    wait_until("status reports a healthy cluster", || {
        run_program(&["status", &endpoints_flag, &ca]).code == Some(0)
    });
    run_program(&["health", &format!("--endpoint={}", urls[0]), &ca]).expect_code(0);
    let certificate = secure.dir.path().join("a.crt");
    let https_address = format!("0.0.0.0:{}", secure.https_ports[0]);
    let mut health = program_command(&["health"]);
    health.env("RAFTLOOKUPD_HTTP_ADDRESS", "-");
    health.env("RAFTLOOKUPD_HTTPS_ADDRESS", https_address);
    health.env("RAFTLOOKUPD_TLS_CERT", &certificate);
    health.env("RAFTLOOKUPD_TLS_KEY", certificate.with_extension("key"));
    run_command(&mut health).expect_code(0);
    let mut topics = program_command(&["topics", &endpoints_flag]);
    run_command(topics.env("SSL_CERT_FILE", &secure.ca.file)).expect_code(0);
    let other = CertificateAuthority::new(secure.dir.path(), "other");
    let wrong = format!("--ca-file={}", other.file.display());
    run_program(&["status", &endpoints_flag, &wrong]).expect_stderr(3, "from an unknown CA");

    let mut from = Member::new("old", secure.dir.path());
    from.peer_port = 0;
    from.start_and_wait();
    from.post_ok("/topic/create?topic=moved");
    let source = format!("--from=127.0.0.1:{}", from.http_port);
    let import = run_program(&["import", &source, &format!("--to={endpoints}"), &ca]);
    import.expect_stdout(0, "+ topic moved");
}

/// The other tests use certificates from rcgen, but an operator's own CA is more likely to use OpenSSL.
#[test]
fn certificates_from_openssl_can_be_used() {
    let recipe = "set -e
        new_key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        openssl req -x509 $new_key -subj /CN=CA -keyout ca.key -out ca.crt
        openssl req -new $new_key -subj /CN=a -keyout 127.0.0.1.key -out a.csr \
          -addext subjectAltName=IP:127.0.0.1 -addext extendedKeyUsage=serverAuth,clientAuth
        openssl x509 -req -in a.csr -CA ca.crt -CAkey ca.key -copy_extensions copy -out 127.0.0.1.crt";
    let dir = TempDir::new().unwrap();
    let mut shell = Command::new("sh");
    let output = shell
        .args(["-c", recipe])
        .current_dir(dir.path())
        .output()
        .unwrap();
    if String::from_utf8_lossy(&output.stderr).contains("not found") {
        skip("install openssl");
        return;
    }
    assert!(output.status.success(), "{output:?}");
    let issued = CertificateFiles {
        certificate: dir.path().join("127.0.0.1.crt"),
        key: dir.path().join("127.0.0.1.key"),
    };
    let flags = issued.peer_tls_flags(&dir.path().join("ca.crt"));
    Cluster::start(2, &flags.each_ref().map(String::as_str));
}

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
