//! Tests that a bad backup is never taken for a good one.

use std::fs;

use crate::support::cli::{program_command, run_cli, run_command, run_program};
use crate::support::mock_cluster::serve;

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
