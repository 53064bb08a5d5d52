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
id() { test -e "$ROOT/user-$1"; }
runuser() { test "$1 $2 $3 $4" = "-u raftlookupd -- raftlookupd" && shift 4 && "$PROGRAM" "$@"; }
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

#[test]
fn a_configuration_that_fails_the_check_is_not_installed() {
    let machine = Machine::new();
    machine.install().expect_code(0);
    let before = read_all_files(&machine.path("etc"));
    machine.write(
        CONFIG,
        &machine.read(CONFIG).replace("auth_file", "auth_flie"),
    );
    machine.install().expect_stderr(1, "auth_flie");
    assert_eq!(read_all_files(&machine.path("etc")), before);
}

#[test]
fn nothing_is_installed_before_the_package() {
    let machine = Machine::new();
    fs::remove_file(machine.path("user-raftlookupd")).unwrap();
    machine.install().expect_stderr(1, "package first");
    assert_eq!(fs::read_dir(machine.path("etc")).unwrap().count(), 0);
}
