//! Tests the files that `raftlookupd init` writes. The stories of the manual run clusters from such files.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use raftlookupd_test_kit::skip::skip;
use tempfile::TempDir;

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

#[test]
fn first_and_renewed_certificates_pass_strict_verification() {
    if Command::new("openssl").arg("version").output().is_err() {
        return skip("install openssl");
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
    refuses("cluster/a --renew", 1, "contains no members");

    new_token(&dir.path().join("cluster/b/auth.toml"), "deploy", "write");
    refuses("cluster --add d=host4", 1, "cluster/b/auth.toml differ");

    let key = "cluster/ca.key";
    fs::copy(new_cluster().path().join(key), dir.path().join(key)).unwrap();
    refuses("cluster --renew", 1, "would refuse this certificate");
}
