//! Tests that a bad backup is never taken for a good one, and what `backup` and `restore` write.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc;

use crate::support::cli::{program_command, run_cli, run_command, run_program};
use crate::support::mock_cluster::serve;
use crate::support::{mock_http, read_all_files};

const BACKUP: &[u8] = include_bytes!("../../fixtures/format-1.backup");

#[test]
fn a_bad_download_does_not_replace_a_backup_or_pass_verification() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let file = file.to_str().unwrap();
    let (last, most) = BACKUP.split_last().unwrap();
    for (bytes, code, cause) in [
        (most.to_vec(), 1, "was interrupted"),
        ([BACKUP, b"x"].concat(), 1, "is longer than"),
        ([most, &[last ^ 1]].concat(), 74, "cannot be used"),
    ] {
        fs::write(file, &bytes).unwrap();
        run_program(&["backup", "verify", file]).expect_code(74);

        fs::write(file, BACKUP).unwrap();
        let port = serve(move |_, _| bytes.clone());
        run_cli(&[port], &["backup", file]).expect_stderr(code, cause);
        run_program(&["backup", "verify", file]).expect_code(0);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
fn a_full_disk_fails_the_backup() {
    let port = serve(|_, _| BACKUP);
    let mut backup = program_command(&["backup", "-", &format!("--endpoints=127.0.0.1:{port}")]);
    backup.stdout(fs::File::options().write(true).open("/dev/full").unwrap());
    run_command(&mut backup).expect_stderr(1, "No space left");
}

#[test]
fn no_command_uses_a_damaged_backup() {
    let dir = tempfile::tempdir().unwrap();
    let (last, most) = BACKUP.split_last().unwrap();
    fs::write(dir.path().join("backup"), [most, &[last ^ 1]].concat()).unwrap();
    let port = mock_http::serve(|_, _| (500, String::new()));
    let import = format!("import --from-backup=backup --to=127.0.0.1:{port}");
    for (line, code) in [
        ("backup inspect backup", 74),
        ("backup export backup", 74),
        ("restore backup --name=a --data-path=data", 74),
        (&import, 1),
    ] {
        let output =
            run_command(program_command(&Vec::from_iter(line.split(' '))).current_dir(&dir));
        assert_eq!(output.expect_stderr(code, "cannot be used").stdout, "");
    }
    assert!(!dir.path().join("data/identity").exists());
}

#[test]
fn only_its_owner_can_read_a_backup_that_replaces_a_public_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    run_cli(
        &[serve(|_, _| BACKUP)],
        &["backup", file.path().to_str().unwrap()],
    )
    .expect_code(0);
    assert_eq!(
        file.path().metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );
}

#[test]
fn a_stale_backup_requires_the_flag() {
    let (sender, requests) = mpsc::channel();
    let port = mock_http::serve(move |_, target| {
        if let Some(query) = target.strip_prefix("/cluster/backup?") {
            sender.send(query.to_string()).unwrap();
        }
        (503, r#"{"message":"NO_QUORUM"}"#.into())
    });
    for (args, consistency) in [
        (&["backup", "-"][..], "consistency=linearizable"),
        (&["backup", "-", "--stale"], "consistency=stale"),
    ] {
        let output = run_cli(&[port], args).expect_code(4);
        let suggests_flag = output.stderr.contains("--stale backs up");
        assert_eq!(suggests_flag, !args.contains(&"--stale"), "{output:?}");
        let mut queries = Vec::from_iter(requests.try_iter());
        queries.dedup();
        assert_eq!(queries, [consistency]);
    }
}

#[test]
fn restores_form_one_new_cluster_unless_their_tokens_differ_and_overwrite_nothing() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("backup"), BACKUP).unwrap();
    let run = |line: &str| {
        run_command(program_command(&Vec::from_iter(line.split(' '))).current_dir(&dir))
    };
    let restore = |flags: &str| {
        run(&format!(
            "restore backup --initial-cluster=a=127.0.0.1:1,b=127.0.0.1:2 {flags}"
        ))
    };
    restore("--name=a --data-path=a").expect_code(0);
    restore("--name=b --data-path=b").expect_code(0);
    restore("--name=a --data-path=copy --token=copy").expect_code(0);

    let before = read_all_files(dir.path());
    assert_ne!(restore("--name=b --data-path=a").code, Some(0));
    assert!(read_all_files(dir.path()) == before);

    let original = run("backup inspect backup --output=json").json();
    let report = run("recover --data-path=a --data-path=b --data-path=copy --output=json").json();
    let [a, b, copy] = [0, 1, 2].map(|number| &report["data_paths"][number]);
    assert_eq!([&a["name"], &b["name"]], ["a", "b"]);
    assert_eq!(a["members"].as_array().unwrap().len(), 2);
    assert_eq!(a["topics"], original["topics"]);
    assert_eq!(a["cluster_id"], b["cluster_id"]);
    assert_ne!(a["cluster_id"], copy["cluster_id"]);
    assert_ne!(a["cluster_id"], original["cluster_id"]);
}

#[test]
fn a_backup_comes_from_the_next_endpoint_if_a_member_serves_only_its_own_machine() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    let args = ["backup", file.to_str().unwrap()];
    let refusal = r#"{"message":"OWN_MACHINE_ONLY","reason":"use its own machine"}"#;
    let remote = mock_http::serve(|_, target| match target {
        "/ping" => (200, "OK".into()),
        // A client with NSQ's Accept header, such as the command, gets 401 in place of 403.
        _ => (401, refusal.into()),
    });
    run_cli(&[remote], &args).expect_stderr(1, "use its own machine");
    run_cli(&[remote, serve(|_, _| BACKUP)], &args).expect_code(0);
    assert_eq!(fs::read(&file).unwrap(), BACKUP);
}
