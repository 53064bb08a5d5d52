//! Tests the files that `raftlookupd init` writes. The stories of the manual run clusters from such files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use raftlookupd_test_kit::skip::skip;
use ring::digest::{SHA256, digest};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use tempfile::TempDir;
use webpki::{EndEntityCert, KeyUsage};

use crate::support::certificates::CertificateAuthority;
use crate::support::cli::{CommandOutput, new_token, program_command, run_command};

fn init(dir: &TempDir, args: &str) -> CommandOutput {
    run_command(
        program_command(&["init"])
            .args(args.split(' '))
            .current_dir(dir),
    )
}

/// Returns a directory in which `init` has written `cluster`.
fn new_cluster() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    init(&dir, "cluster a=host1 b=10.0.0.2 c=fd00::3")
        .expect_stdout(0, "--lookupd-tcp-address=[fd00::3]:4160");
    dir
}

#[test]
fn runs_at_the_same_time_take_turns() {
    let dir = tempfile::tempdir().unwrap();
    let run_all = |commands: [&str; 3]| {
        let dir = &dir;
        std::thread::scope(|scope| {
            let runs = commands.map(|args| scope.spawn(move || init(dir, args).code));
            let codes = runs.map(|run| run.join().unwrap());
            codes.iter().filter(|code| **code == Some(0)).count()
        })
    };
    assert_eq!(run_all(["cluster a=host-a b=host-b c=host-c"; 3]), 1);
    let additions = [
        "cluster --add d=host-d",
        "cluster --add e=host-e",
        "cluster --add f=host-f",
    ];
    assert_eq!(run_all(additions), 3);
    for member in 'a'..='f' {
        let config = dir
            .path()
            .join(format!("cluster/{member}/raftlookupd.toml"));
        let config = fs::read_to_string(config).unwrap();
        let lists = |other| config.contains(&format!("{other}=host-{other}:4162"));
        assert!(('a'..='f').all(lists), "{config}");
    }
}

/// Reads all files below a directory, and asserts that only their owner has access to them.
fn private_files(dir: &Path) -> BTreeMap<String, String> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        let metadata = entry.metadata().unwrap();
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "{name}");
        if metadata.is_dir() {
            let inner = private_files(&entry.path()).into_iter();
            files.extend(inner.map(|(file, content)| (format!("{name}/{file}"), content)));
        } else {
            files.insert(name, fs::read_to_string(entry.path()).unwrap());
        }
    }
    files
}

/// Runs `init` on the cluster, and returns the names of the existing files that it has changed.
fn overwritten_by(dir: &TempDir, args: &str) -> String {
    let cluster = dir.path().join("cluster");
    let mut before = private_files(&cluster);
    init(dir, &format!("cluster {args}")).expect_code(0);
    let after = private_files(&cluster);
    before.retain(|name, content| after[name] != *content);
    Vec::from_iter(before.into_keys()).join(" ")
}

fn read(dir: &TempDir, name: &str) -> String {
    fs::read_to_string(dir.path().join("cluster").join(name)).unwrap()
}

fn write(dir: &TempDir, name: &str, content: &str) {
    fs::write(dir.path().join("cluster").join(name), content).unwrap();
}

fn read_config(dir: &TempDir, member: &str) -> toml::Table {
    read(dir, &format!("{member}/raftlookupd.toml"))
        .parse()
        .unwrap()
}

fn read_certificate(dir: &TempDir, name: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(read(dir, name).as_bytes()).unwrap()
}

/// Returns the first and the last day on which a certificate is valid, counted from today.
fn valid_days(dir: &TempDir, name: &str) -> [i64; 2] {
    let certificate = read_certificate(dir, name);
    let certificate = EndEntityCert::try_from(&certificate).unwrap();
    // webpki reveals these times only in its errors.
    [Duration::ZERO, Duration::MAX].map(|time| {
        let time = UnixTime::since_unix_epoch(time);
        let usage = KeyUsage::server_auth();
        let limit = match certificate
            .verify_for_usage(&[], &[], &[], time, usage, None, None)
            .err()
        {
            Some(webpki::Error::CertNotValidYet { not_before, .. }) => not_before,
            Some(webpki::Error::CertExpired { not_after, .. }) => not_after,
            other => panic!("{other:?}"),
        };
        let seconds = limit.as_secs() as f64 - UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
        (seconds / 86_400.0).round() as i64
    })
}

#[test]
fn members_get_neither_the_key_of_the_ca_nor_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let first = init(&dir, "cluster a=host1").expect_stdout(0, "needs three members");
    let second = init(&dir, "cluster --add b=host2").expect_stdout(0, "cluster add b host2:4162");
    let files = private_files(&dir.path().join("cluster"));
    assert_eq!(
        Vec::from_iter(files.keys().cloned()).join(" "),
        ".gitignore \
         a/auth.toml a/ca.crt a/cluster.secret a/install.sh a/member.crt a/member.key a/raftlookupd.toml \
         admin.env admin.token \
         b/auth.toml b/ca.crt b/cluster.secret b/install.sh b/member.crt b/member.key b/raftlookupd.toml \
         ca.crt ca.key nsqadmin.token"
    );
    assert_eq!(files[".gitignore"].lines().last(), Some("*"));
    let everything = String::from_iter(files.values().cloned()) + &first.stdout + &second.stdout;
    for (name, copies) in [
        ("ca.key", 1),
        ("admin.token", 1),
        ("nsqadmin.token", 1),
        ("a/member.key", 1),
        ("a/cluster.secret", 2),
        ("ca.crt", 3),
    ] {
        assert_eq!(
            everything.matches(files[name].trim()).count(),
            copies,
            "{name}"
        );
    }
}

#[test]
fn every_secret_is_long_and_new() {
    let mut secrets = BTreeSet::new();
    for dir in [new_cluster(), new_cluster()] {
        for name in [
            "ca.key",
            "admin.token",
            "nsqadmin.token",
            "a/cluster.secret",
            "a/member.key",
            "b/member.key",
        ] {
            let secret = read(&dir, name);
            assert!(secret.len() > 64, "{name}");
            assert!(BTreeSet::from_iter(secret.chars()).len() > 8, "{name}");
            assert!(secrets.insert(secret), "{name}");
        }
    }
}

#[test]
fn each_client_gets_only_the_scopes_that_it_needs() {
    let dir = new_cluster();
    let [admin, nsqadmin] = ["admin.token", "nsqadmin.token"].map(|name| {
        format!("{:?}", digest(&SHA256, read(&dir, name).trim().as_bytes())).to_lowercase()
    });
    let expected = toml::toml! {
        anonymous = ["read"]
        [tokens.admin]
        hash = admin
        scopes = ["read", "write", "cluster", "debug"]
        [tokens.nsqadmin]
        hash = nsqadmin
        scopes = ["read", "write"]
    };
    assert_eq!(read(&dir, "c/auth.toml").parse(), Ok(expected));
}

#[test]
fn first_and_later_members_get_the_whole_secure_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let output = init(&dir, "cluster a=host1:5162 b=host2 --allow=10.1.0.0/16").expect_code(0);
    assert!(!output.stdout.contains("Any machine"), "{output:?}");
    init(&dir, "cluster --add c=10.2.0.3").expect_stderr(2, "not in the allowed networks");
    init(&dir, "cluster --add c=10.1.0.3").expect_code(0);
    init(&dir, "cluster --replace b=host5:6162").expect_stdout(0, "cluster replace b b host5:6162");
    for (name, host, peer_address) in [
        ("a", "host1", "0.0.0.0:5162"),
        ("b", "host5", "0.0.0.0:6162"),
        ("c", "10.1.0.3", "0.0.0.0:4162"),
    ] {
        let expected = toml::toml! {
            name = name
            broadcast_address = host
            initial_cluster = "a=host1:5162,b=host5:6162,c=10.1.0.3:4162"
            data_path = "/var/lib/raftlookupd"
            peer_address = peer_address
            cluster_secret_file = "/etc/raftlookupd/cluster.secret"
            peer_tls_cert = "/etc/raftlookupd/member.crt"
            peer_tls_key = "/etc/raftlookupd/member.key"
            peer_tls_root_ca_file = "/etc/raftlookupd/ca.crt"
            https_address = "0.0.0.0:4163"
            tls_cert = "/etc/raftlookupd/member.crt"
            tls_key = "/etc/raftlookupd/member.key"
            auth_file = "/etc/raftlookupd/auth.toml"
            tcp_allow = "10.1.0.0/16,127.0.0.0/8,::1"
            http_allow = "10.1.0.0/16,127.0.0.0/8,::1"
            peer_allow = "10.1.0.0/16,127.0.0.0/8,::1"
            backup_folder = "/var/backups/raftlookupd"
            backup_interval = "24h"
            backup_keep = 7
        };
        assert_eq!(read_config(&dir, name), expected);
    }
}

#[test]
fn every_form_keeps_the_chosen_and_the_edited_ports() {
    let dir = tempfile::tempdir().unwrap();
    let mut printed = init(&dir, "cluster a=host1 b=host2 --base-port=5160").stdout;
    let edited = read(&dir, "b/raftlookupd.toml")
        .replace(":5161", ":6161")
        .replace(":5163", ":6163");
    write(&dir, "b/raftlookupd.toml", &edited);
    init(&dir, "cluster --add c=host3:5161").expect_stderr(2, "is for clients");
    printed += &init(&dir, "cluster --add c=host3")
        .expect_stdout(0, "admin.env\n     raftlookupd cluster add c host3:5162")
        .expect_stdout(0, "--lookupd-tcp-address=host3:5160")
        .stdout;
    printed += &init(&dir, "cluster --replace b=host5")
        .expect_stdout(0, "cluster replace b b host5:5162")
        .expect_stdout(0, "=host1:5161 --lookupd-http-address=host5:6161")
        .stdout;
    assert!(
        read(&dir, "admin.env")
            .contains("https://host1:5163,https://host5:6163,https://host3:5163")
    );
    let text = printed + &read(&dir, "c/raftlookupd.toml");
    assert!(!text.contains("416"), "{text}");
}

#[test]
fn without_networks_there_is_a_warning_instead_of_allow_lists() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("cluster")).unwrap();
    init(&dir, "cluster a=host1").expect_stdout(0, "Any machine that reaches port 4160");
    assert!(
        !read_config(&dir, "a")
            .keys()
            .any(|key| key.ends_with("_allow"))
    );
}

#[test]
fn a_replacement_keeps_the_edits_of_the_operator() {
    let dir = new_cluster();
    for (name, line) in [
        ("b/raftlookupd.toml", "log_level = 'warn'\n"),
        ("admin.env", "export OWN=1\n"),
    ] {
        write(
            &dir,
            name,
            &(read(&dir, name).replace("host1:4163", "host1:9163") + line),
        );
    }
    init(&dir, "cluster --replace b=host5").expect_code(0);
    let is_edited = |member| read_config(&dir, member).contains_key("log_level");
    assert_eq!(["a", "b", "c"].map(is_edited), [false, true, false]);
    let cluster = dir.path().join("cluster").canonicalize().unwrap();
    assert_eq!(
        Vec::from_iter(read(&dir, "admin.env").replace('\'', "").lines().skip(1)),
        [
            "export RAFTLOOKUPD_ENDPOINTS=https://host1:9163,https://host5:4163,https://[fd00::3]:4163",
            &format!("export RAFTLOOKUPD_CA_FILE={}/ca.crt", cluster.display()),
            &format!(
                "export RAFTLOOKUPD_TOKEN_FILE={}/admin.token",
                cluster.display()
            ),
            "export OWN=1",
        ]
    );
}

#[test]
fn every_form_issues_certificates_with_the_requested_host_and_lifetime() {
    let dir = tempfile::tempdir().unwrap();
    for (args, member, host, days) in [
        ("a=host1 b=host2 --expires=30d", "b", "host2", 30),
        ("--add c=host3 --expires=40d", "c", "host3", 40),
        ("--replace b=host4 --expires=48h", "b", "host4", 2),
        ("--renew --expires=3649d", "c", "host3", 3649),
        ("--renew", "b", "host4", 365),
    ] {
        let expiry_date = || {
            chrono::DateTime::from_timestamp(
                i64::try_from(UnixTime::now().as_secs()).unwrap() + days * 86_400,
                0,
            )
            .unwrap()
            .date_naive()
            .to_string()
        };
        let (before, output, after) = (
            expiry_date(),
            init(&dir, &format!("cluster {args}")).expect_code(0),
            expiry_date(),
        );
        assert!(
            output.stdout.contains(&before) || output.stdout.contains(&after),
            "{output:?}"
        );
        let name = format!("{member}/member.crt");
        assert_eq!(valid_days(&dir, &name), [-1, days], "{args}");
        let certificate = read_certificate(&dir, &name);
        let certificate = EndEntityCert::try_from(&certificate).unwrap();
        let hosts = Vec::from_iter(certificate.valid_dns_names());
        assert_eq!(hosts, [host, "raftlookupd.internal", "localhost"], "{args}");
    }
    assert_eq!(valid_days(&dir, "ca.crt"), [-1, 3650]);
    init(&dir, "cluster --renew --expires=3650d").expect_stdout(0, "The CA expires at");
}

#[test]
fn certificates_have_p256_keys_and_the_names_that_clients_use() {
    let dir = new_cluster();
    let config = read(&dir, "a/raftlookupd.toml").replace("\"host1\"", "\"Balancer.example\"");
    write(&dir, "a/raftlookupd.toml", &config);
    for (args, member) in [
        ("--renew", "a"),
        ("--add d=host4", "d"),
        ("--replace a=host5", "a"),
    ] {
        init(&dir, &format!("cluster {args}")).expect_code(0);
        let certificate = read_certificate(&dir, &format!("{member}/member.crt"));
        let certificate = EndEntityCert::try_from(&certificate).unwrap();
        let is_valid = |host: &str| {
            certificate
                .verify_is_valid_for_subject_name(&host.try_into().unwrap())
                .is_ok()
        };
        assert_eq!(
            ["balancer.example", "127.0.0.1", "::1", "10.0.0.2"].map(is_valid),
            [true, true, true, false],
            "{args}"
        );
    }
    for name in ["ca.key", "d/member.key"] {
        let key = rcgen::KeyPair::from_pem(&read(&dir, name)).unwrap();
        assert_eq!(key.algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
    }
}

#[test]
fn nothing_is_issued_while_a_member_uses_another_ca() {
    let other_cluster = new_cluster();
    CertificateAuthority::new(other_cluster.path(), "company").issue("c");
    let (ca, certificate) = (
        read(&other_cluster, "../company.pem"),
        read(&other_cluster, "../c.crt"),
    );
    for (name, content, also_trusted) in [
        ("c/member.crt", &certificate, ""),
        ("c/member.crt", &certificate, &ca),
        ("c/member.crt", &read(&other_cluster, "c/member.crt"), ""),
        ("c/ca.crt", &ca, ""),
    ] {
        let dir = new_cluster();
        write(&dir, name, content);
        write(&dir, "ca.crt", &(read(&dir, "ca.crt") + also_trusted));
        let before = private_files(dir.path());
        for args in ["--renew", "--add d=host4", "--replace c=host4"] {
            init(&dir, &format!("cluster {args}")).expect_stderr(1, name);
        }
        assert_eq!(private_files(dir.path()), before);
        fs::remove_file(dir.path().join("cluster").join(name)).unwrap();
        init(&dir, "cluster --renew").expect_code(0);
    }
}

#[test]
fn a_renewal_hands_out_both_cas_while_one_replaces_the_other() {
    let (dir, next) = (new_cluster(), new_cluster());
    let both = read(&dir, "ca.crt") + &read(&next, "ca.crt");
    write(&dir, "ca.crt", &both);
    write(&dir, "ca.key", &read(&next, "ca.key"));
    init(&dir, "cluster --renew").expect_code(0);
    assert_eq!(read(&dir, "c/ca.crt"), both);
}

#[test]
fn flags_that_cannot_take_effect_are_refused() {
    let dir = new_cluster();
    for (args, cause) in [
        ("cluster --renew --expires=0s", "more than 0"),
        ("cluster --renew --expires=3651d", "at most 3650d"),
        ("cluster --renew --add d=host4", "cannot be used with"),
        ("cluster --replace b=host4 d=host5", "cannot be used with"),
        ("cluster --renew --allow=::/0", "cannot be used with"),
        ("cluster --add d=host4 --allow=::/0", "cannot be used with"),
        (
            "cluster --replace b=host4 --allow=::/0",
            "cannot be used with",
        ),
        ("cluster --renew --base-port=5160", "cannot be used with"),
        ("new a=host1 --base-port=65533", "--base-port"),
        ("new a=host1 --allow=10.0.0.0/33", "--allow"),
    ] {
        init(&dir, args).expect_stderr(2, cause);
    }
}

#[test]
fn first_and_renewed_certificates_pass_strict_verification() {
    let version = Command::new("openssl").arg("version").output();
    // The LibreSSL of macOS has other options.
    if !version.is_ok_and(|version| version.stdout.starts_with(b"OpenSSL")) {
        return skip("install OpenSSL");
    }
    let dir = new_cluster();
    let verify_all = || {
        for args in [
            "-purpose sslserver -verify_hostname host1 a/member.crt",
            "-purpose sslclient -verify_ip 10.0.0.2 b/member.crt",
            "-purpose sslserver -verify_ip fd00::3 c/member.crt",
        ] {
            let output = Command::new("openssl")
                .args(["verify", "-x509_strict", "-CAfile", "ca.crt"])
                .args(args.split(' '))
                .current_dir(dir.path().join("cluster"))
                .output()
                .unwrap();
            assert!(output.status.success(), "{args}: {output:?}");
        }
    };
    verify_all();
    init(&dir, "cluster --renew").expect_code(0);
    verify_all();
}

#[test]
fn later_runs_overwrite_only_what_was_requested() {
    let dir = new_cluster();
    assert_eq!(
        overwritten_by(&dir, "--renew"),
        "a/member.crt a/member.key b/member.crt b/member.key c/member.crt c/member.key"
    );
    assert_eq!(
        overwritten_by(&dir, "--replace b=host5"),
        "a/raftlookupd.toml admin.env b/member.crt b/member.key b/raftlookupd.toml c/raftlookupd.toml"
    );
    assert_eq!(
        overwritten_by(&dir, "--add d=host4"),
        "a/raftlookupd.toml admin.env b/raftlookupd.toml c/raftlookupd.toml"
    );

    let files = private_files(&dir.path().join("cluster"));
    let list = "a=host1:4162,b=host5:4162,c=[fd00::3]:4162,d=host4:4162";
    assert!(files["a/raftlookupd.toml"].contains(list));
    assert!(files["d/raftlookupd.toml"].contains(list));
    assert_eq!(files["d/cluster.secret"], files["a/cluster.secret"]);
    assert_eq!(files["d/auth.toml"], files["a/auth.toml"]);
}

#[test]
fn a_listed_member_without_a_directory_is_not_left_out_silently() {
    for args in ["--renew", "--add d=host4", "--replace a=host4"] {
        let (complete, dir, args) = (new_cluster(), new_cluster(), format!("cluster {args}"));
        assert_eq!(init(&complete, &args).expect_code(0).stderr, "");
        fs::rename(dir.path().join("cluster/c"), dir.path().join("c")).unwrap();
        let output = init(&dir, &args).expect_stderr(0, "warning: the member c was left out");
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
    }
}

#[test]
fn a_new_member_does_not_repair_channels_unless_the_others_do() {
    for (args, member) in [("--add d=host4", "d"), ("--replace c=host4", "c")] {
        let dir = new_cluster();
        for name in ["a", "b", "c"].map(|member| format!("{member}/raftlookupd.toml")) {
            let edited = read(&dir, &name) + "repair_channels = \"off\"\n";
            write(&dir, &name, &edited);
        }
        init(&dir, &format!("cluster {args}")).expect_code(0);
        for member in ["a", member] {
            assert_eq!(
                read_config(&dir, member)["repair_channels"].as_str(),
                Some("off")
            );
        }
    }
}

/// The fixture has P-384 keys, and certificates that have expired.
#[test]
fn a_directory_of_0_6_0_keeps_working_and_gets_the_current_installer() {
    let installer = read(&new_cluster(), "a/install.sh");
    let fixture = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/init-0.6.0.tar.gz"
    );
    for args in ["--renew", "--add d=host4", "--replace c=host4"] {
        let dir = tempfile::tempdir().unwrap();
        let unpacked = Command::new("tar")
            .args(["--no-same-owner", "-xzf", fixture])
            .current_dir(&dir)
            .status();
        assert!(unpacked.unwrap().success());
        write(
            &dir,
            "b/install.sh",
            &(read(&dir, "b/install.sh") + "# edited\n"),
        );
        let overwritten = overwritten_by(&dir, args);
        assert!(
            !overwritten.contains("ca.") && !overwritten.contains("b/install.sh"),
            "{overwritten}"
        );
        assert_eq!(read(&dir, "a/install.sh"), installer);
        assert!(dir.path().join("cluster/.gitignore").exists());
    }
}

#[test]
fn a_refusal_is_one_line_and_changes_nothing() {
    let dir = new_cluster();
    let refuses = |args: &str, code: i32, cause: &str| {
        let before = private_files(dir.path());
        let output = init(&dir, args).expect_stderr(code, cause);
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
        assert_eq!(private_files(dir.path()), before, "{args}");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1, "{args}");
    };
    refuses("new", 2, "list the members");
    refuses("new a=host1 b=host\n2", 2, "line end");
    refuses(
        "a=host1 b=host2 c=host3",
        2,
        "the directory must come first",
    );
    refuses("cluster a=host1", 1, "not empty");
    refuses("cluster --add a=host4", 1, "already exists");
    refuses("cluster --add d=host1", 2, "the same host");
    refuses("cluster --replace d=host4", 5, "has no member d");
    refuses("missing --add d", 2, "write NAME=HOST");
    refuses("missing --replace d", 2, "write NAME=HOST");
    refuses("cluster/a --renew", 1, "contains no members");
    refuses("cluster --replace b=host1", 2, "the same host");
    refuses("new a=10.2.0.1 --allow=10.1.0.0/16", 2, "allowed networks");
    refuses("~/new a=host1", 2, "invalid directory");

    let config_of_a = read(&dir, "a/raftlookupd.toml");
    for (name, content, cause) in [
        ("c/cluster.secret", "rotated", "c/cluster.secret differ"),
        (
            "c/raftlookupd.toml",
            &config_of_a,
            "configures the member a",
        ),
        ("c/raftlookupd.toml", "", "name must be set"),
        ("ca.key", "", "cluster/ca.key"),
    ] {
        let original = read(&dir, name);
        write(&dir, name, content);
        refuses("cluster --add d=host4", 1, cause);
        refuses("cluster --replace c=host4", 1, cause);
        write(&dir, name, &original);
    }

    new_token(&dir.path().join("cluster/b/auth.toml"), "deploy", "write");
    refuses("cluster --add d=host4", 1, "cluster/b/auth.toml differ");

    let key = "cluster/ca.key";
    fs::copy(new_cluster().path().join(key), dir.path().join(key)).unwrap();
    refuses("cluster --renew", 1, "ca.key is not the key");
}
