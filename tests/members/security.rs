//! Tests cluster secrets and TLS: which peers and clients are accepted, and how secrets and certificates are rotated
//! while members run.

use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use rustls::ClientConfig;
use tempfile::TempDir;

use crate::support::certificates::{Authority, Issued, connect};
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsqd::identify_bytes;
use crate::support::skip::skip;
use crate::support::{free_port, wait_until};

const OLD: &str = "the first secret of this cluster, which is long enough";
const NEW: &str = "the second secret of this cluster, which is long enough";

fn write_secret(folder: &Path, name: &str, lines: &[&str]) -> PathBuf {
    let file = folder.join(format!("{name}.secret"));
    fs::write(&file, lines.join("\n")).unwrap();
    file
}

fn secret_flag(file: &Path) -> String {
    format!("--cluster-secret-file={}", file.display())
}

/// Waits until the log contains this text at least this many times.
fn wait_logged(member: &Member, text: &str, times: usize) {
    let what = format!("{} logs {text:?}", member.name);
    wait_until(&what, || member.log().matches(text).count() >= times);
}

/// Adds a member to the membership. Retries while there is no quorum, which is not a failure on a busy machine.
fn announce(cluster: &Cluster, member: &Member) {
    let (name, port) = (&member.name, member.peer);
    let add = format!("/cluster/add?name={name}&address=127.0.0.1:{port}");
    wait_until(&format!("{name} may join"), || {
        let answer = cluster.members[0].post(&add);
        answer.is_some_and(|answer| answer.status == 200)
    });
}

/// Starts a member that the cluster expects, and waits until both sides log why it is rejected.
fn assert_kept_out(cluster: &Cluster, name: &str, flags: &[String], ours: &str, theirs: &str) {
    let mut stranger = cluster.newcomer(name);
    announce(cluster, &stranger);
    stranger.args.extend(flags.iter().cloned());
    stranger.start();
    wait_logged(&stranger, ours, 1);
    wait_any_logs(cluster, theirs);
    assert!(stranger.status().is_none(), "{name} has joined");
}

fn wait_any_logs(cluster: &Cluster, text: &str) {
    wait_until(&format!("a member logs {text:?}"), || {
        let mut members = cluster.members.iter();
        members.any(|member| member.log().contains(text))
    });
}

#[test]
fn only_processes_with_the_secret_become_members() {
    let folder = TempDir::new().unwrap();
    let right = write_secret(folder.path(), "right", &[OLD]);
    let cluster = Cluster::start(3, &[&secret_flag(&right)]);
    let wrong = write_secret(folder.path(), "wrong", &[NEW]);
    let only_one =
        "only one of the two members has a cluster secret: start all members with the same";
    assert_kept_out(&cluster, "without", &[], only_one, only_one);
    let different =
        "the two members have different cluster secrets: start all members with the same";
    let wrong = [secret_flag(&wrong)];
    assert_kept_out(&cluster, "wrong", &wrong, different, different);

    let mut welcome = cluster.newcomer("welcome");
    announce(&cluster, &welcome);
    welcome.args.push(secret_flag(&right));
    welcome.start();
    welcome.wait_ready();
    for member in &cluster.members {
        assert!(!member.log().contains(OLD));
        let cmdline = member.get("/debug/pprof/cmdline").unwrap().body;
        assert!(cmdline.contains("right.secret") && !cmdline.contains(OLD));
    }
}

#[test]
fn a_member_with_a_secret_does_not_talk_to_a_cluster_without() {
    let folder = TempDir::new().unwrap();
    let secret = write_secret(folder.path(), "secret", &[OLD]);
    let cluster = Cluster::start(3, &[]);
    let only_one =
        "only one of the two members has a cluster secret: start all members with the same";
    assert_kept_out(
        &cluster,
        "with",
        &[secret_flag(&secret)],
        only_one,
        only_one,
    );
}

#[test]
fn only_processes_with_a_certificate_of_the_ca_become_members() {
    let folder = TempDir::new().unwrap();
    let ca = Authority::new(folder.path(), "ca");
    let issued = ca.issue("members");
    let flags = issued.for_peers(&ca.file);
    let cluster = Cluster::start(3, &flags.each_ref().map(String::as_str));

    let only_one = "only one of the two members uses TLS: start all members with --peer-tls-cert";
    assert_kept_out(
        &cluster,
        "plain",
        &[],
        only_one,
        "does not use TLS: configure TLS",
    );
    let foreign = Authority::new(folder.path(), "foreign");
    let issued = foreign.issue("other");
    let mut useless = cluster.newcomer("useless");
    useless.args.extend(issued.for_peers(&ca.file));
    let (code, log) = useless.run_to_its_end();
    assert_eq!(code, Some(1), "{log}");
    assert!(
        log.contains("the other members would refuse this certificate"),
        "{log}"
    );
    // The new member trusts both authorities, but the existing members trust only their own.
    let both = folder.path().join("both.pem");
    let authorities = [&ca.file, &foreign.file].map(|file| std::fs::read_to_string(file).unwrap());
    std::fs::write(&both, authorities.concat()).unwrap();
    let other = issued.for_peers(&both);
    assert_kept_out(
        &cluster,
        "foreign",
        &other,
        "whose CA it does not trust",
        "a CA that is not trusted here",
    );
    let expired = ca
        .issue_for("expired", "127.0.0.1", 2020)
        .for_peers(&ca.file);
    assert_kept_out(
        &cluster,
        "expired",
        &expired,
        "which has expired",
        "certificate has expired: renew it",
    );
    // The members dial back to verify the new member, and find a certificate that is not valid for its address.
    let elsewhere = ca
        .issue_for("elsewhere", "h9.example", 2100)
        .for_peers(&ca.file);
    let mut stranger = cluster.newcomer("elsewhere");
    announce(&cluster, &stranger);
    stranger.args.extend(elsewhere);
    stranger.start();
    wait_any_logs(&cluster, "not valid for the requested address, only for");
}

/// Sends a request by HTTPS, and returns the status line.
fn https(port: u16, config: &Arc<ClientConfig>, target: &str) -> io::Result<String> {
    let mut stream = connect(port, config);
    write!(
        stream,
        "GET {target} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n"
    )?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let answer = String::from_utf8_lossy(&answer).into_owned();
    Ok(answer.lines().next().unwrap_or_default().into())
}

/// Identifies an nsqd over TLS.
fn identify(port: u16, config: &Arc<ClientConfig>) -> io::Result<String> {
    let mut stream = connect(port, config);
    stream.write_all(b"  V1")?;
    stream.write_all(&identify_bytes("h1"))?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut body = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut body)?;
    Ok(String::from_utf8_lossy(&body).into_owned())
}

/// Prepares a member with a certificate of this authority, and returns it with its HTTPS port.
fn with_https(folder: &Path, ca: &Authority) -> (Member, u16) {
    let mut member = Member::new("a", folder);
    let port = free_port();
    member.args.extend(ca.issue("a").for_clients());
    member
        .args
        .push(format!("--https-address=127.0.0.1:{port}"));
    (member, port)
}

#[test]
fn https_and_v1_over_tls() {
    let folder = TempDir::new().unwrap();
    let ca = Authority::new(folder.path(), "ca");
    let (mut member, port) = with_https(folder.path(), &ca);
    member.start();
    member.wait_ready();
    let trusting = ca.client(None);
    assert_eq!(https(port, &trusting, "/ping").unwrap(), "HTTP/1.1 200 OK");
    assert!(
        identify(member.tcp, &trusting)
            .unwrap()
            .contains("broadcast_address")
    );
    // Plain clients are still served.
    let mut nsqd = member.nsqd("h2");
    nsqd.registered("orders", "billing");
    assert_eq!(member.lookup("orders").unwrap(), ["h2"]);
    // As in plain HTTP, a # in a target is data.
    let other_topic = https(port, &trusting, "/lookup?topic=orders#ephemeral");
    assert_eq!(other_topic.unwrap(), "HTTP/1.1 404 Not Found");
    let other = Authority::new(folder.path(), "other").client(None);
    assert!(https(port, &other, "/ping").is_err());
    // A plain HTTP request on the HTTPS port gets no response.
    assert!(crate::support::http::request(port, "GET", "/ping").is_none());
    let metric = "nsqlookup_certificate_expiry_timestamp_seconds{file=\"tls-cert\"} 4102444800";
    assert!(member.get("/metrics").unwrap().body.contains(metric));
}

#[test]
fn clients_may_need_a_certificate() {
    let folder = TempDir::new().unwrap();
    let ca = Authority::new(folder.path(), "ca");
    let (mut member, port) = with_https(folder.path(), &ca);
    member
        .args
        .push("--tls-client-auth-policy=require-verify".into());
    member
        .args
        .push(format!("--tls-root-ca-file={}", ca.file.display()));
    member.start();
    member.wait_ready();
    let foreign = Authority::new(folder.path(), "foreign");
    let right = ca.issue("right");
    for (identity, is_served) in [
        (None, false),
        (Some(foreign.issue("foreigner")), false),
        (Some(ca.issue_for("expired", "h1", 2020)), false),
        (Some(right), true),
    ] {
        let config = ca.client(identity.as_ref());
        let served = https(port, &config, "/ping").is_ok_and(|line| line.contains("200"));
        assert_eq!(served, is_served, "{identity:?}");
        assert_eq!(
            identify(member.tcp, &config).is_ok(),
            is_served,
            "{identity:?}"
        );
    }
}

/// Sends lookups to each member until it is stopped, and counts the failures.
struct Lookups {
    stop: Arc<AtomicBool>,
    failed: Arc<AtomicUsize>,
    done: Arc<AtomicUsize>,
    threads: Vec<std::thread::JoinHandle<()>>,
}

impl Lookups {
    fn start(members: &[Member]) -> Lookups {
        let (stop, failed, done) =
            <(Arc<AtomicBool>, Arc<AtomicUsize>, Arc<AtomicUsize>)>::default();
        let threads = members.iter().map(|member| {
            let http = member.http;
            let (stop, failed, done) = (stop.clone(), failed.clone(), done.clone());
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let target = "/lookup?topic=orders";
                    let answer = crate::support::http::request(http, "GET", target);
                    if answer.is_some_and(|answer| answer.body.contains("h1")) {
                        done.fetch_add(1, Ordering::Relaxed);
                    } else {
                        failed.fetch_add(1, Ordering::Relaxed);
                    }
                    std::thread::sleep(std::time::Duration::from_millis(5));
                }
            })
        });
        Lookups {
            threads: threads.collect(),
            stop,
            failed,
            done,
        }
    }

    /// Returns the number of successful and of failed lookups.
    fn stop(self) -> (usize, usize) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().unwrap();
        }
        (
            self.done.load(Ordering::Relaxed),
            self.failed.load(Ordering::Relaxed),
        )
    }
}

/// Three members with a cluster secret, peer TLS and HTTPS, each with its own files.
struct Protected {
    cluster: Cluster,
    folder: TempDir,
    ca: Authority,
    https: Vec<u16>,
}

impl Protected {
    fn start() -> Protected {
        let folder = TempDir::new().unwrap();
        let ca = Authority::new(folder.path(), "ca");
        let mut cluster = Cluster::prepare(3, &[]);
        let https: Vec<u16> = (0..3).map(|_| free_port()).collect();
        for (member, port) in cluster.members.iter_mut().zip(&https) {
            let secret = write_secret(folder.path(), &member.name, &[OLD]);
            let issued = ca.issue(&member.name);
            member.args.push(secret_flag(&secret));
            member.args.extend(issued.for_peers(&ca.file));
            member.args.extend(issued.for_clients());
            member
                .args
                .push(format!("--https-address=127.0.0.1:{port}"));
            member.start();
        }
        cluster.wait_ready();
        Protected {
            cluster,
            folder,
            ca,
            https,
        }
    }
}

#[test]
fn secrets_and_certificates_change_without_a_failed_lookup() {
    let mut protected = Protected::start();
    let _nsqd = {
        let mut nsqd = protected.cluster.members[0].nsqd("h1");
        nsqd.registered("orders", "billing");
        nsqd
    };
    wait_until("all members list it", || {
        let mut members = protected.cluster.members.iter();
        members.all(|member| member.lookup("orders").is_some_and(|hosts| hosts == ["h1"]))
    });
    let lookups = Lookups::start(&protected.cluster.members);
    let used = "using the changed files";
    let mut changes = 0;
    for lines in [&[OLD, NEW][..], &[NEW, OLD], &[NEW]] {
        changes += 1;
        for member in &protected.cluster.members {
            write_secret(protected.folder.path(), &member.name, lines);
            member.signal("HUP");
            wait_logged(member, used, changes);
        }
    }
    for member in &protected.cluster.members {
        // The member reloads the files for both peers and clients.
        protected.ca.issue(&member.name);
        member.signal("HUP");
        wait_logged(member, used, changes + 2);
    }
    let file = protected.folder.path().join("a.crt");
    fs::write(&file, "garbage").unwrap();
    let a = &protected.cluster.members[0];
    wait_logged(
        a,
        "cannot use the changed files, keeping the previous ones",
        2,
    );
    let (done, failed) = lookups.stop();
    assert!(done > 50, "{done}");
    assert_eq!(failed, 0, "besides {done}");

    // New connections use the new files only.
    let ca = &protected.ca;
    let issued: Issued = ca.issue("a");
    assert!(issued.certificate == file);
    for member in &mut protected.cluster.members {
        member.kill();
        member.start();
        member.wait_ready();
    }
}

#[test]
fn commands_reach_a_protected_cluster() {
    let protected = Protected::start();
    let endpoints = protected
        .https
        .iter()
        .map(|port| format!("https://127.0.0.1:{port}"))
        .collect::<Vec<_>>()
        .join(",");
    let run = |words: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
            .args(words)
            .output()
            .unwrap();
        let text = [output.stdout, output.stderr].concat();
        (output.status.code(), String::from_utf8(text).unwrap())
    };
    let ca = format!("--ca-file={}", protected.ca.file.display());
    let endpoints_flag = format!("--endpoints={endpoints}");
    let (code, text) = run(&["status", &endpoints_flag, &ca]);
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = run(&[
        "health",
        &format!("--endpoint={}", endpoints.split(',').next().unwrap()),
        &ca,
    ]);
    assert_eq!(code, Some(0), "{text}");
    let certificate = protected.folder.path().join("a.crt");
    let found = Command::new(env!("CARGO_BIN_EXE_raftlookupd"))
        .arg("health")
        .env("RAFTLOOKUPD_HTTP_ADDRESS", "-")
        .env(
            "RAFTLOOKUPD_HTTPS_ADDRESS",
            format!("0.0.0.0:{}", protected.https[0]),
        )
        .env("RAFTLOOKUPD_TLS_CERT", &certificate)
        .env("RAFTLOOKUPD_TLS_KEY", certificate.with_extension("key"))
        .output()
        .unwrap();
    assert!(found.status.success(), "{found:?}");
    let other = Authority::new(protected.folder.path(), "other");
    let wrong = format!("--ca-file={}", other.file.display());
    let (code, text) = run(&["status", &endpoints_flag, &wrong]);
    assert_eq!(code, Some(3), "{text}");
    assert!(text.contains("UnknownIssuer"), "{text}");

    let mut from = Member::new("old", protected.folder.path());
    from.peer = 0;
    from.start();
    from.wait_ready();
    assert_eq!(from.post("/topic/create?topic=moved").unwrap().status, 200);
    let source = format!("--from=127.0.0.1:{}", from.http);
    let (code, text) = run(&["import", &source, &format!("--to={endpoints}"), &ca]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("+ topic moved"), "{text}");
}

/// Runs the commands of docs/security.md, with 127.0.0.1 as the host.
#[test]
fn the_documented_certificates_can_be_used() {
    let guide = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/security.md");
    let guide = fs::read_to_string(guide).unwrap();
    let mut blocks = guide
        .split("```sh\n")
        .skip(1)
        .filter_map(|block| block.split("```").next());
    let recipe = blocks
        .find(|block| block.contains("openssl x509"))
        .unwrap()
        .replace("host1 host2 host3", "127.0.0.1");
    let recipe = format!("set -e\n{}", recipe.replace("DNS:", "IP:"));
    let folder = TempDir::new().unwrap();
    let mut shell = Command::new("sh");
    let ran = shell
        .args(["-c", &recipe])
        .current_dir(folder.path())
        .output()
        .unwrap();
    if String::from_utf8_lossy(&ran.stderr).contains("not found") {
        skip("no openssl on PATH");
        return;
    }
    assert!(ran.status.success(), "{ran:?}");
    let issued = Issued {
        certificate: folder.path().join("127.0.0.1.crt"),
        key: folder.path().join("127.0.0.1.key"),
    };
    let flags = issued.for_peers(&folder.path().join("ca.crt"));
    let cluster = Cluster::start(2, &flags.each_ref().map(String::as_str));
    cluster.wait_ready();
}
