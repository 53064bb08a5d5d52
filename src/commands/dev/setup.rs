//! Checks the plan of a test cluster against this machine, and stores it in the data path for the next start.

use std::path::Path;

use crate::commands::dev::plan::{Known, TrialCluster, folder};
use crate::commands::dev::{Dev, HOST};
use crate::config::{self, Invocation};
use crate::error::{Error, Failed, FailureKind};
use crate::listen;

/// The file in the data path that stores the first port. Members record each other's addresses, so
/// a cluster must be started on the same ports again.
const BASE_PORT_FILE: &str = "base-port";

impl TrialCluster {
    /// Creates a plan for this machine, and checks that it is possible.
    pub(super) fn new(args: Dev) -> Result<TrialCluster, Failed> {
        let system = |action| move |source| Error::System { action, source };
        // Absolute, because users paste the commands into terminals with other working directories.
        let data_path =
            std::path::absolute(&args.data_path).map_err(system("make the data path absolute"))?;
        let program = std::env::current_exe().map_err(system("find the running program"))?;
        let plan =
            TrialCluster::lay_out(args, program, data_path.clone(), Known::load(&data_path))?;
        plan.check_member_flags()?;
        Ok(plan)
    }

    fn check_member_flags(&self) -> Result<(), Failed> {
        let Some(first) = self.members.first() else {
            return Ok(());
        };
        let words = self.flags(first).into_iter().map(Into::into);
        // If the plan's flags were ignored, the name would be the hostname.
        match config::read(words, [], "unread")? {
            Invocation::Member { config, .. } if config.name() == first.name => Ok(()),
            _ => Err(Failed::new(
                FailureKind::Usage,
                format!(
                    "some of these arguments are not member flags: {}",
                    self.member_flags.join(" ")
                ),
            )),
        }
    }

    /// Checks every port before anything is started.
    pub(super) fn check_ports(&self) -> Result<(), Failed> {
        let mut taken = Vec::new();
        for place in &self.members {
            let ports = [
                (place.tcp, "V1"),
                (place.http, "HTTP"),
                (place.peer, "peers"),
                (place.https, "HTTPS"),
            ];
            let used = if self.secured.is_some() { 4 } else { 3 };
            for (port, what) in ports.into_iter().take(used) {
                if let Err(Error::Listen { reason, .. }) = listen::bind(&format!("{HOST}:{port}")) {
                    taken.push(format!("{port} ({} {what}: {reason})", place.name));
                }
            }
        }
        if taken.is_empty() {
            return Ok(());
        }
        let other = if self.continues {
            "start another cluster with --base-port and --data-path"
        } else {
            "choose other ports with --base-port"
        };
        Err(Failed::other(format!(
            "cannot listen on {}; stop the process that is listening there, or {other}",
            taken.join(", ")
        )))
    }

    /// Stores the plan in the data path, for the next start.
    pub(super) fn remember(&self) -> Result<(), Failed> {
        let saved = std::fs::create_dir_all(&self.data_path).and_then(|()| {
            let text = format!("{}\n", self.base_port);
            std::fs::write(self.data_path.join(BASE_PORT_FILE), text)
        });
        saved.map_err(|error| {
            Failed::other(format!(
                "cannot write to {}: {error}",
                self.data_path.display()
            ))
        })
    }
}

impl Known {
    fn load(data_path: &Path) -> Option<Known> {
        let text = std::fs::read_to_string(data_path.join(BASE_PORT_FILE)).ok()?;
        let base_port = text.trim().parse().ok()?;
        let members = (1..=9).filter(|number| folder(data_path, *number).is_dir());
        Some(Known {
            members: members.max()?,
            base_port,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::dev::plan::tests::lay_out;

    #[test]
    fn the_base_port_is_stored() {
        let folder = tempfile::tempdir().unwrap();
        assert!(Known::load(folder.path()).is_none());
        let mut plan = lay_out(Some(2), Some(9000), None, &[]).unwrap();
        plan.data_path = folder.path().join("new");
        plan.remember().unwrap();
        // No member has used the data path yet, so any plan is possible.
        assert!(Known::load(&plan.data_path).is_none());
        std::fs::create_dir(plan.data_path.join("n2")).unwrap();
        let known = Known::load(&plan.data_path).unwrap();
        assert_eq!((known.members, known.base_port), (2, 9000));
    }

    #[test]
    fn impossible_plans() {
        let said = lay_out(Some(9), Some(65_000), None, &[])
            .unwrap_err()
            .to_string();
        assert!(said.contains("--base-port 65000 is too high"), "{said}");
        for (extra, text) in [
            (&["--bogus"][..], "flag provided but not defined: -bogus"),
            (
                &["--log-level=loud"],
                "for flag -log-level: invalid log level",
            ),
            (
                &["--version"],
                "some of these arguments are not member flags: --version",
            ),
            (
                &["stray"],
                "some of these arguments are not member flags: stray",
            ),
        ] {
            let plan = lay_out(None, None, None, extra).unwrap();
            let said = plan.check_member_flags().unwrap_err().to_string();
            assert!(said.contains(text), "{said}");
        }
    }

    #[test]
    fn taken_ports_are_named() {
        let holder = listen::bind("127.0.0.1:0").unwrap();
        let port = holder.local_addr().unwrap().port();
        let plan = lay_out(Some(1), Some(port - 1), None, &[]).unwrap();
        let said = plan.check_ports().unwrap_err().to_string();
        let text = format!("{port} (n1 HTTP: address already in use)");
        assert!(said.contains(&text), "{said}");
    }

    #[test]
    fn valid_member_flags_are_accepted() {
        let plan = lay_out(None, None, None, &["--name=x", "--log-level=debug"]).unwrap();
        plan.check_member_flags().unwrap();
    }
}
