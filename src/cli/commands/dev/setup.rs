//! Checks the plan of a test cluster against this machine, and stores it in the data path for the next start.

use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use crate::cli::commands::dev::plan::{ClusterLayout, ClusterPlan, member_name};
use crate::cli::commands::dev::{DevCommand, HOST};
use crate::config::{self, Invocation};
use crate::error::{CliError, Error, FailureKind};
use crate::net::listen;
use crate::text::typing_mistakes::check_new_data_path;

/// Loopback responds at once, unless a firewall drops the packets.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(100);

/// The file in the data path that stores the first port. Members record each other's addresses, so
/// a cluster must be started on the same ports again.
const BASE_PORT_FILE: &str = "base-port";

impl ClusterPlan {
    /// Creates a plan for this machine, and checks that it is possible.
    pub(super) fn new(args: DevCommand) -> Result<ClusterPlan, CliError> {
        let system = |action| move |source| Error::System { action, source };
        check_new_data_path(&args.data_path)?;
        // Absolute, because users paste the commands into terminals with other working directories.
        let data_path =
            std::path::absolute(&args.data_path).map_err(system("make the data path absolute"))?;
        let program = std::env::current_exe().map_err(system("find the running program"))?;
        let stored = ClusterLayout::load(&data_path);
        let plan = ClusterPlan::build(args, program, data_path, stored)?;
        plan.check_member_flags()?;
        Ok(plan)
    }

    fn check_member_flags(&self) -> Result<(), CliError> {
        let Some(first) = self.members.first() else {
            return Ok(());
        };
        let args = self.flags_for(first).into_iter().map(Into::into);
        // If the plan's flags were ignored, the name would be the hostname.
        match config::load(args, [], "unread")? {
            Invocation::Member { config, .. } if config.name() == first.name => Ok(()),
            _ => {
                let flags = self.member_flags.join(" ");
                let reason = format!("some of these arguments are not member flags: {flags}");
                Err(CliError::new(FailureKind::Usage, reason))
            }
        }
    }

    /// Checks every port before anything is started.
    pub(super) fn check_ports(&self) -> Result<(), CliError> {
        let mut in_use = Vec::new();
        for member in &self.members {
            let ports = [
                (member.tcp_port, "V1"),
                (member.http_port, "HTTP"),
                (member.peer_port, "peers"),
                (member.https_port, "HTTPS"),
            ];
            let used = if self.credentials.is_some() { 4 } else { 3 };
            for (port, purpose) in ports.into_iter().take(used) {
                if let Err(reason) = check_port(port) {
                    in_use.push(format!("{port} ({} {purpose}: {reason})", member.name));
                }
            }
        }
        if in_use.is_empty() {
            return Ok(());
        }
        let advice = if self.is_existing {
            "start another cluster with --base-port and --data-path"
        } else {
            "choose other ports with --base-port"
        };
        Err(CliError::other(format!(
            "cannot listen on {}; stop the process that is listening there, or {advice}",
            in_use.join(", ")
        )))
    }

    /// Stores the plan in the data path, for the next start.
    pub(super) fn save_base_port(&self) -> Result<(), CliError> {
        let saved = std::fs::create_dir_all(&self.data_path).and_then(|()| {
            let text = format!("{}\n", self.base_port);
            std::fs::write(self.data_path.join(BASE_PORT_FILE), text)
        });
        let dir = self.data_path.display();
        saved.map_err(|error| CliError::other(format!("cannot write to {dir}: {error}")))
    }
}

impl ClusterLayout {
    fn load(data_path: &Path) -> Option<ClusterLayout> {
        let text = std::fs::read_to_string(data_path.join(BASE_PORT_FILE)).ok()?;
        let base_port = text.trim().parse().ok()?;
        let members = (1..=9).filter(|number| data_path.join(member_name(number)).is_dir());
        Some(ClusterLayout {
            member_count: members.max()?,
            base_port,
        })
    }
}

fn check_port(port: u16) -> Result<(), String> {
    let address = format!("{HOST}:{port}");
    if let Err(Error::Listen { reason, .. }) = listen::bind(&address) {
        return Err(reason);
    }
    // macOS allows that bind beside a listener on all addresses, whose local clients a member would then take away.
    let connect = |address| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
    if address
        .parse()
        .is_ok_and(|address| connect(address).is_ok())
    {
        return Err("another process accepts connections there".into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::dev::plan::tests::build;

    #[test]
    fn the_base_port_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        assert!(ClusterLayout::load(dir.path()).is_none());
        let mut plan = build("--nodes=2 --base-port=9000", None).unwrap();
        plan.data_path = dir.path().join("new");
        plan.save_base_port().unwrap();
        // No member has used the data path yet, so any plan is possible.
        assert!(ClusterLayout::load(&plan.data_path).is_none());
        std::fs::create_dir(plan.data_path.join("n2")).unwrap();
        let stored = ClusterLayout::load(&plan.data_path).unwrap();
        assert_eq!((stored.member_count, stored.base_port), (2, 9000));
    }

    #[test]
    fn invalid_ports_and_member_flags_are_rejected() {
        let error = build("--nodes=9 --base-port=65000", None).unwrap_err();
        assert!(error.reason.contains("--base-port 65000 is too high"));
        let check = |flags: &str| build(&format!("-- {flags}"), None)?.check_member_flags();
        check("--name=x --log-level=debug").unwrap();
        for (flags, text) in [
            ("--bogus", "flag provided but not defined: -bogus"),
            ("--log-level=loud", "for flag -log-level: invalid log level"),
            (
                "--version",
                "some of these arguments are not member flags: --version",
            ),
            (
                "stray",
                "some of these arguments are not member flags: stray",
            ),
        ] {
            let error = check(flags).unwrap_err();
            assert!(error.reason.contains(text), "{error}");
        }
    }

    #[test]
    fn ports_in_use_are_reported() {
        let listener = listen::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let plan = build(&format!("--nodes=1 --base-port={}", port - 1), None).unwrap();
        let message = plan.check_ports().unwrap_err().to_string();
        let text = format!("{port} (n1 HTTP: address already in use)");
        assert!(message.contains(&text), "{message}");
    }
}
