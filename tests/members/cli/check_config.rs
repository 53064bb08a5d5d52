//! Tests `raftlookupd check-config` with files and variables. The conversations test it with flags alone.

use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use clap::CommandFactory;
use raftlookupd::config::Config;
use tempfile::TempDir;

use crate::support::certificates::CertificateAuthority;
use crate::support::cli::{CommandOutput, program_command, run_command};
use crate::support::cluster::Cluster;

/// Each protection by its name in the summary, with its flags.
const PROTECTIONS: [(&str, &str); 5] = [
    ("cluster secret", "--cluster-secret-file=secret"),
    (
        "peer TLS",
        "--peer-tls-cert=a.crt --peer-tls-key=a.key --peer-tls-root-ca-file=ca.pem",
    ),
    (
        "HTTPS",
        "--https-address=127.0.0.1:0 --tls-cert=a.crt --tls-key=a.key \
         --tls-client-auth-policy=require-verify --tls-root-ca-file=ca.pem",
    ),
    ("tokens", "--auth-file=auth.toml"),
    ("backups", "--backup-folder=."),
];

/// The files that [`PROTECTIONS`] names.
struct Files {
    dir: TempDir,
    ca: CertificateAuthority,
}

impl Files {
    fn new() -> Files {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthority::new(dir.path(), "ca");
        ca.issue("a");
        let files = Files { dir, ca };
        files.write("secret", &"0123456789abcdef".repeat(4));
        files.write("auth.toml", "anonymous = ['read']");
        files
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.dir.path().join(name), content).unwrap();
    }

    fn command(&self, flags: &str) -> Command {
        let mut command = program_command(&["check-config", "--broadcast-address=127.0.0.1"]);
        command
            .args(flags.split_whitespace())
            .current_dir(&self.dir);
        command
    }

    /// Checks a configuration with all protections, which these flags override.
    fn check(&self, flags: &str) -> CommandOutput {
        let all = PROTECTIONS.map(|(_, flags)| flags).join(" ");
        run_command(&mut self.command(&format!(
            "{all} --nsqd-tls-cert=a.crt --nsqd-tls-key=a.key {flags}"
        )))
    }
}

#[test]
fn the_summary_shows_exactly_the_protections_that_are_on() {
    let files = Files::new();
    let without_https = ("", "--tls-cert=a.crt --tls-key=a.key");
    for (name, flags) in PROTECTIONS.into_iter().chain([without_https]) {
        let output = run_command(&mut files.command(flags)).expect_code(0);
        let on = output
            .stdout
            .lines()
            .filter_map(|line| line.strip_suffix(" on"));
        assert_eq!(String::from_iter(on).trim(), name);
        assert_eq!(output.stderr, "");
    }
}

/// The flags of a member that name a file with credentials.
fn file_flags() -> Vec<String> {
    let command = Config::command();
    let names_file = |flag: &&str| {
        ["-file", "-cert", "-key"]
            .iter()
            .any(|end| flag.ends_with(end))
    };
    let flags = Vec::from_iter(
        command
            .get_arguments()
            .filter_map(clap::Arg::get_long)
            .filter(names_file)
            .map(String::from),
    );
    assert!(flags.len() >= 8, "{flags:?}");
    flags
}

#[test]
fn a_secret_in_place_of_any_path_is_not_quoted() {
    let (files, secret) = (Files::new(), "s3cret".repeat(8));
    let raw = OsString::from_vec([secret.as_bytes(), b"\xff"].concat());
    for flag in file_flags() {
        let assert_hidden = |output: CommandOutput| {
            // This CA file is not read without a certificate.
            let is_refused = output.code != Some(0) || flag == "tls-root-ca-file";
            assert!(is_refused, "{flag}: {output:?}");
            assert!(!format!("{output:?}").contains("s3cret"), "{output:?}");
        };
        let key = flag.replace('-', "_");
        let variable = format!("RAFTLOOKUPD_{}", key.to_uppercase());
        let with_others = files.check(&format!("--{flag}={secret}"));
        assert_hidden(with_others.expect_stderr(1, "takes a file's path"));
        let two_lines = format!("--{flag}={secret} {secret}");
        assert_hidden(run_command(&mut files.command(&two_lines)));
        assert_hidden(run_command(files.command("").env(&variable, &secret)));
        assert_hidden(run_command(files.command("").env(&variable, &raw)));
        assert_hidden(run_command(files.command(&format!("--{flag}")).arg(&raw)));
        let joined = OsString::from_iter([format!("--{flag}=").into(), raw.clone()]);
        assert_hidden(run_command(files.command("").arg(joined)));
        for value in [
            format!("'{secret}'"),
            format!("['{secret}']"),
            secret.clone(),
        ] {
            files.write("config", &format!("{key} = {value}"));
            assert_hidden(run_command(&mut files.command("--config=config")));
        }
    }
}

#[test]
fn every_file_is_read_and_parsed() {
    let files = Files::new();
    files.write("garbage", "?");
    for flag in file_flags() {
        let error = format!("cannot use missing, the value of --{flag}:");
        files
            .check(&format!("--{flag}=missing"))
            .expect_stderr(1, &error);
        let output = files.check(&format!("--{flag}=garbage"));
        assert_eq!(output.expect_stderr(1, "cannot use").stdout, "");
    }
}

#[test]
fn a_secret_of_raw_bytes_gets_no_advice_about_encodings() {
    let files = Files::new();
    fs::write(files.dir.path().join("secret"), [0xf5; 48]).unwrap();
    let output = files
        .check("")
        .expect_stderr(1, "line 1: ")
        .expect_stderr(1, "not raw bytes");
    assert!(!output.stderr.contains("save the file"), "{output:?}");
}

#[test]
fn a_secret_in_a_code_fence_is_refused_without_quoting_it() {
    let (files, secret) = (Files::new(), "s3cret".repeat(8));
    files.write("secret", &format!("```text\n{secret}\n```\n"));
    let output = files
        .check("")
        .expect_stderr(1, "line 1: it is a Markdown code fence");
    assert!(!output.stderr.contains("s3cret"), "{output:?}");
    files.write("secret", &format!("secret: {secret}"));
    let output = files.check("").expect_code(0);
    assert!(!output.stderr.contains("secret"), "{output:?}");
}

#[test]
fn the_file_that_is_at_fault_is_named_with_its_own_flag() {
    let files = Files::new();
    CertificateAuthority::new(files.dir.path(), "other").issue("b");
    files.write("empty", "");
    for (flags, file, flag) in [
        ("--tls-key=b.key", "b.key", "tls-key"),
        ("--peer-tls-key=empty", "empty", "peer-tls-key"),
        (
            "--peer-tls-root-ca-file=empty",
            "empty",
            "peer-tls-root-ca-file",
        ),
        (
            "--peer-tls-root-ca-file=other.pem",
            "a.crt",
            "peer-tls-cert",
        ),
        (
            "--nsqd-tls-root-ca-file=empty",
            "empty",
            "nsqd-tls-root-ca-file",
        ),
        (
            "--nsqd-tls-cert=a.crt --nsqd-tls-key=empty",
            "empty",
            "nsqd-tls-key",
        ),
    ] {
        files
            .check(flags)
            .expect_stderr(1, &format!("cannot use {file}, the value of --{flag}: "));
    }
}

#[test]
fn a_port_for_clients_in_the_initial_cluster_causes_a_warning() {
    let check = |flags: &str| {
        run_command(&mut Files::new().command(&format!(
            "--name=a --peer-allow=127.0.0.0/8 --initial-cluster={flags}"
        )))
        .expect_code(0)
    };
    check("a=127.0.0.1:4160,b=127.0.0.2:4160").expect_stderr(
        0,
        "lists a, b with port 4160, which is the port of --tcp-address",
    );
    check("a=127.0.0.1:4162,b=127.0.0.2:4161").expect_stderr(
        0,
        "lists b with port 4161, which is the port of --http-address",
    );
    for right in [
        "a=127.0.0.1:4162,b=127.0.0.2:4162",
        "a=127.0.0.1:4160 --tcp-address=127.0.0.2:4160 --peer-address=127.0.0.1:4160",
    ] {
        assert_eq!(check(right).stderr, "");
    }
}

#[test]
fn no_two_listeners_can_share_a_port() {
    let files = Files::new();
    let flags = ["tcp", "http", "https", "peer"].map(|name| format!("--{name}-address"));
    for (index, second) in flags.iter().enumerate() {
        for first in &flags[..index] {
            files
                .check(&format!("{first}=127.0.0.1:5000 {second}=127.0.0.1:5000"))
                .expect_stderr(1, &format!("{first} and {second} have the same port"));
        }
    }
    for (flags, code) in [
        (
            "--tcp-address=127.0.0.1:5000 --http-address=127.0.0.2:5000",
            0,
        ),
        (
            "--tcp-address=0.0.0.0:5000 --http-address=127.0.0.2:5000",
            1,
        ),
        // Only a member with peers listens on the default peer port.
        ("--tcp-address=:4162", 0),
        (
            "--tcp-address=:4162 --name=a --initial-cluster=a=127.0.0.1:4162,b=127.0.0.2:4162",
            1,
        ),
    ] {
        files.check(flags).expect_code(code);
    }
}

#[test]
fn variables_are_checked_like_flags() {
    let files = Files::new();
    files.write("member.toml", "auth_flie = 'auth.toml'");
    for (variable, value, code, text) in [
        ("RAFTLOOKUPD_AUTH_FLIE", "auth.toml", 1, "unknown variable"),
        ("RAFTLOOKUPD_AUTH_FILE", "missing", 1, "cannot use missing"),
        ("RAFTLOOKUPD_AUTH_FILE", "", 0, "it is empty"),
        ("RAFTLOOKUPD_CONFIG", "member.toml", 1, "unknown config key"),
        ("RAFTLOOKUPD_BACKUP_KEEP", "0", 2, "invalid value"),
    ] {
        let output = run_command(files.command("").env(variable, value)).expect_code(code);
        assert_eq!(output.stderr.matches(text).count(), 1, "{output:?}");
    }
}

#[test]
fn the_version_flag_does_not_skip_the_check() {
    Files::new()
        .check("--version")
        .expect_stderr(2, "no member would start");
}

#[test]
fn certificates_cause_a_warning_from_two_weeks_before_their_expiry() {
    let files = Files::new();
    let check = |hours: u64| {
        files
            .ca
            .issue_short_lived("a", Duration::from_secs(hours * 3600));
        files.check("--name=a").expect_code(0)
    };
    assert_eq!(check(14 * 24 + 1).stderr, "");
    check(14 * 24 - 1)
        .expect_stderr(0, "--tls-cert of a expires in 13 days")
        .expect_stderr(0, "--peer-tls-cert of a expires in 13 days");
}

#[test]
fn what_a_member_would_warn_of_is_a_warning() {
    let files = Files::new();
    files.write("closed.toml", "anonymous = []");
    for (flags, warning) in [
        ("--auth-file=closed.toml", "nsqds send no token"),
        (
            "--broadcast-address=127.0.0.2",
            "would refuse this certificate",
        ),
        ("--backup-folder=secret", "cannot write backups to secret"),
        (
            "--name=a --peer-address=127.0.0.1:4162 --initial-cluster=a=127.0.0.1:4162,b=192.0.2.1:4162",
            "listens for its peers on the loopback address",
        ),
        (
            "--peer-address=:4162 --peer-broadcast-address=0.0.0.0:4162",
            "cannot reach this member",
        ),
    ] {
        files.check(flags).expect_stderr(0, warning);
    }

    let read_only = files.dir.path().join("read-only");
    fs::create_dir(&read_only).unwrap();
    fs::set_permissions(&read_only, fs::Permissions::from_mode(0o500)).unwrap();
    // Root can write anyway.
    let is_writable = tempfile::tempfile_in(&read_only).is_ok();
    let output = files.check("--backup-folder=read-only").expect_code(0);
    assert_eq!(output.stderr.is_empty(), is_writable, "{output:?}");
}

#[test]
fn an_allow_list_that_excludes_another_member_gets_a_warning() {
    let files = Files::new();
    for (allowed, expected) in [
        ("192.0.2.0/24,127.0.0.1", [false, false, false]),
        ("192.0.2.3,127.0.0.1", [false, true, false]),
        ("192.0.2.0/24", [true, false, false]),
    ] {
        // The machine's own name often stands for a loopback address. The command connects to none of these.
        let members = "a=127.0.1.1:4162,b=192.0.2.2:4162,c=192.0.2.3:4162";
        let flags = format!("--name=a --initial-cluster={members} --peer-allow={allowed}");
        let output = files.check(&flags).expect_code(0);
        let is_named = |name| {
            output
                .stderr
                .contains(&format!("address of the member {name} "))
        };
        assert_eq!(["a", "b", "c"].map(is_named), expected, "{output:?}");
    }
}

#[test]
fn the_summary_says_whether_the_member_is_replicated() {
    let files = Files::new();
    let summary = |flags| files.check(flags).expect_code(0).stdout;
    assert!(summary("").contains("not replicated"));
    let cluster = "--name=a --initial-cluster=a=127.0.0.1:4162,b=127.0.0.2:4162";
    assert!(summary(cluster).contains("replicated among 2 members"));
}

#[test]
fn only_a_member_without_repairs_gets_warnings_about_them() {
    let files = Files::new();
    let warnings = |flags| files.check(flags).expect_code(0).stderr;
    assert_eq!(warnings("--repair-allow=::1 --nsqd-ack=commit"), "");
    let off = warnings("--repair-allow=::1 --repair-channels=off");
    assert!(
        off.contains("no effect") && off.contains("can miss messages"),
        "{off}"
    );
}

#[test]
fn a_peer_port_beyond_loopback_needs_a_guard() {
    let files = Files::new();
    let check = |flags: &str| run_command(&mut files.command(flags));
    // Once it has joined, a member opens the default port without any flag.
    let cluster = Cluster::start(2, &[]);
    let joined = format!("--data-path={}", cluster.members[1].data_path.display());
    let listed = "--name=a --initial-cluster=a=127.0.0.1:4162,b=127.0.0.2:4162";
    for flags in [
        listed,
        &joined,
        "--peer-address=:5162",
        "--peer-address=192.0.2.1:5162",
    ] {
        check(flags).expect_stderr(2, "add --cluster-secret-file");
        for guard in [
            PROTECTIONS[0].1,
            PROTECTIONS[1].1,
            "--peer-allow=127.0.0.0/8",
        ] {
            check(&format!("{flags} {guard}")).expect_code(0);
        }
    }
    for flags in [
        "",
        "--peer-address=127.0.0.2:4162",
        "--peer-address=[::1]:4162",
    ] {
        check(flags).expect_code(0);
    }
}
