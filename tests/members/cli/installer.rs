//! Tests the `install.sh` that `raftlookupd init` writes, without root: a temporary directory takes the place of `/etc`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;

use crate::support::cli::{CommandOutput, program_command, run_command};
use crate::support::member::Member;
use crate::support::read_all_files;

/// The current user stands in for the service's user. The file `owned` records what that user would have been given.
const STAND_INS: &str = r#"
id() { if [ "$1" = -u ]; then echo 0; else test -e "$ROOT/user-$1"; fi; }
systemctl() { test -e "$ROOT/started" && { test "$1" = is-active || cat "$ROOT/started"; }; }
mv() { test ! -e "$ROOT/cannot-move-${2#new/}" && command mv "$@"; }
raftlookupd() { "$PROGRAM" "$@"; }
runuser() { echo "$PATH" | grep -q /usr/sbin && test "$1 $2 $3" = "-u raftlookupd --" && shift 3 && "$@"; }
install() {
    case "$*" in *"-o raftlookupd "*) printf '%s\n' "$@" | sed 's|.*/||' >>"$ROOT/owned" ;; esac
    for arg; do
        shift
        if [ "$arg" = raftlookupd ]; then arg=$(command id -u); fi
        set -- "$@" "$arg"
    done
    command install "$@"
}
"#;

const CONFIG: &str = "cluster/a/raftlookupd.toml";

const FILES: [&str; 6] = [
    "auth.toml",
    "cluster.secret",
    "member.crt",
    "member.key",
    "ca.crt",
    "raftlookupd.toml",
];

/// The machine of the member `a`.
struct Machine {
    root: TempDir,
}

impl Machine {
    fn new() -> Machine {
        let machine = Machine {
            root: tempfile::tempdir().unwrap(),
        };
        machine.init("a=127.0.0.1");
        machine.write(CONFIG, &machine.relocate(&machine.read(CONFIG)));
        machine.write("user-raftlookupd", "");
        fs::create_dir(machine.path("etc")).unwrap();
        machine
    }

    fn init(&self, arg: &str) -> CommandOutput {
        run_command(program_command(&["init", "cluster", arg]).current_dir(&self.root))
            .expect_code(0)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.path(name), content).unwrap();
    }

    fn relocate(&self, text: &str) -> String {
        text.replace("/etc", self.path("etc").to_str().unwrap())
    }

    fn run(&self, script: &str) -> CommandOutput {
        self.write("owned", "");
        let script = STAND_INS.to_string() + &self.relocate(script);
        run_command(
            Command::new("sh")
                .args(["-c", &script, "a/install.sh"])
                // As after plain `su`.
                .env(
                    "PATH",
                    std::env::var("PATH").unwrap().replace("sbin", "bin"),
                )
                .env("ROOT", self.root.path())
                .env("PROGRAM", Member::current_binary())
                .current_dir(self.path("cluster"))
                .stdout(Stdio::piped())
                .stderr(Stdio::piped()),
        )
    }

    fn install(&self) -> CommandOutput {
        self.run(&self.read("cluster/a/install.sh"))
    }

    /// Returns the owner and the mode that the last script gave to a file in `/etc`.
    fn access(&self, name: &str) -> String {
        let path = self.path("etc").join(name);
        let is_owned = path.is_file() && self.read("owned").lines().any(|it| path.ends_with(it));
        let owner = if is_owned { "raftlookupd" } else { "root" };
        let mode = path.metadata().unwrap().permissions().mode();
        format!("{owner} {:o}", mode & 0o777)
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn only_the_service_can_read_the_installed_secrets() {
    let machine = Machine::new();
    machine
        .install()
        .expect_stdout(0, "the configuration is valid");
    let files = [
        ("raftlookupd.toml", "root 644"),
        ("raftlookupd/ca.crt", "root 644"),
        ("raftlookupd/auth.toml", "raftlookupd 600"),
        ("raftlookupd/cluster.secret", "raftlookupd 600"),
        ("raftlookupd/member.crt", "raftlookupd 600"),
        ("raftlookupd/member.key", "raftlookupd 600"),
    ];
    assert_eq!(
        files.map(|(name, _)| (name, machine.access(name))),
        files.map(|(name, access)| (name, access.into()))
    );
    assert_eq!(machine.access("raftlookupd"), "root 755");
    assert_eq!(read_all_files(&machine.path("etc")).len(), files.len());

    let steps = machine.init("--renew").stdout;
    machine.run(steps.lines().last().unwrap()).expect_code(0);
    for name in ["raftlookupd/member.crt", "raftlookupd/member.key"] {
        assert_eq!(machine.access(name), "raftlookupd 600");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn replaced_files_are_kept() {
    let machine = Machine::new();
    machine.install().expect_code(0);
    let installed = read_all_files(&machine.path("etc"));
    for path in installed.keys() {
        fs::write(path, "edited").unwrap();
    }
    // The second run replaces nothing.
    machine.install().expect_code(0);
    machine.install().expect_code(0);
    let mut expected = installed.clone();
    for path in installed.keys() {
        expected.insert(format!("{}.~1~", path.display()).into(), "edited".into());
    }
    assert_eq!(read_all_files(&machine.path("etc")), expected);
}

/// Installs the files, and then changes each of them in the member's directory.
fn machine_with_changed_files() -> Machine {
    let machine = Machine::new();
    machine.install().expect_code(0);
    for name in FILES {
        let path = format!("cluster/a/{name}");
        machine.write(&path, &(machine.read(&path) + "\n"));
    }
    machine
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn no_file_is_replaced_if_one_is_invalid_or_missing() {
    let machine = machine_with_changed_files();
    let before = read_all_files(&machine.path("etc"));
    for name in FILES {
        let path = format!("cluster/a/{name}");
        let content = machine.read(&path);
        machine.write(&path, "typo = 1");
        machine.install().expect_stderr(1, "nothing was installed");
        fs::remove_file(machine.path(&path)).unwrap();
        machine.install().expect_stderr(1, name);
        assert_eq!(read_all_files(&machine.path("etc")), before, "{name}");
        machine.write(&path, &content);
    }
    machine.install().expect_stdout(0, &FILES.join(" "));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn a_configuration_that_cannot_use_the_data_path_is_refused() {
    let machine = Machine::new();
    machine.install().expect_code(0);
    let data_path = machine.path("data");
    let config = machine
        .read(CONFIG)
        .replace("/var/lib/raftlookupd", data_path.to_str().unwrap());
    machine.write(CONFIG, &config);
    machine
        .install()
        .expect_stderr(1, "cannot write to the data_path");
    fs::create_dir_all(data_path.join("log")).unwrap();
    machine.install().expect_code(0);

    machine.write(CONFIG, &config.replace("\"a", "\"b"));
    machine
        .install()
        .expect_stderr(1, "names the member a, not b");
    assert_eq!(machine.read("etc/raftlookupd.toml"), config);
    fs::remove_dir(data_path.join("log")).unwrap();
    machine.install().expect_code(0);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn a_failed_rename_undoes_the_earlier_ones() {
    for machine in [Machine::new(), machine_with_changed_files()] {
        let before = read_all_files(&machine.path("etc"));
        machine.write("cannot-move-raftlookupd.toml", "");
        machine.install().expect_stderr(1, "nothing was installed");
        assert_eq!(read_all_files(&machine.path("etc")), before);
        assert_eq!(machine.path("etc/raftlookupd").exists(), !before.is_empty());
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn a_configuration_in_utf_16_is_not_installed() {
    let machine = Machine::new();
    let path = "cluster/a/raftlookupd.toml";
    let text = format!("\u{feff}{}", machine.read(path));
    let bytes = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(machine.path(path), bytes).unwrap();
    machine.install().expect_stderr(1, "save it as UTF-8");
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn a_restart_is_advised_only_while_the_member_runs_with_another_configuration() {
    let machine = Machine::new();
    let advises_restart = || machine.install().expect_code(0).stdout.contains("restart");
    assert!(!advises_restart());
    machine.write("started", "tomorrow");
    machine.init("--renew");
    assert!(!advises_restart());
    machine.write(CONFIG, &(machine.read(CONFIG) + "log_level = 'warn'\n"));
    assert!(advises_restart());
    // The same files again, before the restart and after it.
    machine.write("started", "yesterday");
    assert!(advises_restart());
    machine.write("started", "tomorrow");
    assert!(!advises_restart());
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: GNU install and mv")]
fn nothing_is_installed_before_the_package() {
    let machine = Machine::new();
    fs::remove_file(machine.path("user-raftlookupd")).unwrap();
    machine.install().expect_stderr(1, "package first");
    assert_eq!(fs::read_dir(machine.path("etc")).unwrap().count(), 0);
}
