//! Determines the processes to start and their flags, and describes them to the user. PURE.

use std::path::{Path, PathBuf};

use super::secured::Secured;
use crate::commands::dev::{Dev, HOST};
use crate::commands::output::quote;
use crate::error::Failed;

/// Distance between the ports of two members.
const STRIDE: u16 = 100;

/// The number of members and the first port, unless the data path has others.
const DEFAULTS: Known = Known {
    members: 3,
    base_port: 4160,
};

/// A cluster on this machine.
#[derive(Debug)]
pub(in crate::commands) struct TrialCluster {
    pub(super) program: PathBuf,
    pub(super) data_path: PathBuf,
    pub(super) members: Vec<Place>,
    /// Certificates and a token; `None` if everybody may do everything.
    pub(super) secured: Option<Secured>,
    pub(super) member_flags: Vec<String>,
    pub(super) continues: bool,
    pub(super) base_port: u16,
}

/// What an earlier start recorded in the data path.
#[derive(Debug, Clone, Copy)]
pub(super) struct Known {
    pub(super) members: u16,
    pub(super) base_port: u16,
}

/// The name, ports and data of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) name: String,
    pub(super) tcp: u16,
    pub(super) http: u16,
    pub(super) peer: u16,
    pub(super) https: u16,
    data_path: PathBuf,
}

impl TrialCluster {
    /// Assigns names, ports and data paths. A cluster that has run before must keep its members and ports.
    pub(super) fn lay_out(
        args: Dev,
        program: PathBuf,
        data_path: PathBuf,
        known: Option<Known>,
    ) -> Result<TrialCluster, Failed> {
        let default = known.unwrap_or(DEFAULTS);
        let number = args.nodes.unwrap_or(default.members);
        let base_port = args.base_port.unwrap_or(default.base_port);
        if let Some(known) = known {
            let shown = data_path.display();
            if number < known.members {
                return Err(Failed::other(format!(
                    "{shown} has the data of {0} members, so {number} may have no quorum: use \
                     --nodes {0} or another --data-path",
                    known.members
                )));
            }
            if base_port != known.base_port {
                return Err(Failed::other(format!(
                    "the members in {shown} use ports starting at {0}: use --base-port {0} or another \
                     --data-path",
                    known.base_port
                )));
            }
        }
        let last = u32::from(base_port) + u32::from((number - 1) * STRIDE) + 3;
        if last > u32::from(u16::MAX) {
            return Err(Failed::other(format!(
                "--base-port {base_port} is too high: the last port would be {last}"
            )));
        }
        let places = (1..=number).map(|number| {
            let tcp = base_port + (number - 1) * STRIDE;
            Place {
                name: format!("n{number}"),
                tcp,
                http: tcp + 1,
                peer: tcp + 2,
                https: tcp + 3,
                data_path: folder(&data_path, number),
            }
        });
        Ok(TrialCluster {
            program,
            members: places.collect(),
            secured: args.secure.then(|| Secured::new(&data_path)),
            data_path,
            member_flags: args.member_flags,
            continues: known.is_some(),
            base_port,
        })
    }

    /// The flags of a member.
    pub(super) fn flags(&self, place: &Place) -> Vec<String> {
        let others: Vec<String> = self
            .members
            .iter()
            .map(|other| format!("{}={HOST}:{}", other.name, other.peer))
            .collect();
        // The plan's flags come last, to take precedence.
        let mut flags = self.member_flags.clone();
        if let Some(secured) = &self.secured {
            flags.extend(secured.flags(place.https));
        }
        flags.extend([
            format!("--name={}", place.name),
            format!("--tcp-address={HOST}:{}", place.tcp),
            format!("--http-address={HOST}:{}", place.http),
            format!("--peer-address={HOST}:{}", place.peer),
            format!("--broadcast-address={HOST}"),
            format!("--initial-cluster={}", others.join(",")),
            format!("--data-path={}", place.data_path.display()),
        ]);
        flags
    }

    /// The command that starts a member by hand, from any directory.
    pub(super) fn command(&self, place: &Place) -> String {
        let words = self.flags(place);
        std::iter::once(self.program.display().to_string())
            .chain(words)
            .map(|word| quote(&word))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// The HTTP ports to watch.
    pub(super) fn http_ports(&self) -> Vec<u16> {
        self.members.iter().map(|place| place.http).collect()
    }

    /// The table of members.
    pub(super) fn table(&self, pids: &[u32]) -> String {
        let row = |cells: [&str; 6]| {
            let [name, tcp, http, peer, pid, data] = cells;
            format!("  {name:<7} {tcp:<16} {http:<23} {peer:<16} {pid:<8} {data}\n")
        };
        let mut table = row(["member", "nsqd (V1)", "HTTP", "peers", "pid", "data"]);
        for (place, pid) in self.members.iter().zip(pids) {
            table += &row([
                &place.name,
                &format!("{HOST}:{}", place.tcp),
                &self.url(place),
                &format!("{HOST}:{}", place.peer),
                &pid.to_string(),
                &place.data_path.display().to_string(),
            ]);
        }
        table
    }

    /// Where clients find a member.
    fn url(&self, place: &Place) -> String {
        match self.secured {
            Some(_) => format!("https://{HOST}:{}", place.https),
            None => format!("http://{HOST}:{}", place.http),
        }
    }

    /// Commands to try.
    pub(super) fn commands(&self, pids: &[u32]) -> String {
        let each = |flag: &str, port: fn(&Place) -> u16| {
            self.members
                .iter()
                .map(|place| format!(" {flag}={HOST}:{}", port(place)))
                .collect::<String>()
        };
        let urls: Vec<String> = self.members.iter().map(|place| self.url(place)).collect();
        let pid = pids.first().copied().unwrap_or(0);
        // nsqadmin cannot send a token.
        let (nsqadmin, lookup) = match &self.secured {
            Some(secured) => (String::new(), secured.commands(&self.program, &urls)),
            None => {
                let addresses = each("--lookupd-http-address", |place| place.http);
                let last = urls.last().map_or("", String::as_str);
                let lookup = format!("curl '{last}/lookup?topic=orders'\n");
                (format!("nsqadmin{addresses}\n    "), lookup)
            }
        };
        format!(
            "  Try, in another terminal:\n\n    \
             nsqd --data-path=/tmp --broadcast-address={HOST}{}\n    \
             {nsqadmin}\
             curl -d hello 'http://{HOST}:4151/pub?topic=orders'\n    \
             {lookup}    \
             kill -9 {pid}\n\n  \
             Press Ctrl-C to stop all members.\n",
            each("--lookupd-tcp-address", |place| place.tcp),
        )
    }
}

/// The data path of the member with this number.
pub(super) fn folder(data_path: &Path, number: u16) -> PathBuf {
    data_path.join(format!("n{number}"))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::commands::dev) fn lay_out(
        nodes: Option<u16>,
        base_port: Option<u16>,
        known: Option<(u16, u16)>,
        extra: &[&str],
    ) -> Result<TrialCluster, Failed> {
        let args = Dev {
            nodes,
            data_path: "data".into(),
            base_port,
            secure: false,
            member_flags: extra.iter().map(ToString::to_string).collect(),
        };
        let known = known.map(|(members, base_port)| Known { members, base_port });
        TrialCluster::lay_out(args, "/bin/raft lookupd".into(), "/data".into(), known)
    }

    #[test]
    fn ports_and_flags() {
        let plan = lay_out(None, None, None, &["--name=x", "--log-level=debug"]).unwrap();
        let second = &plan.members[1];
        assert_eq!((second.tcp, second.http, second.peer), (4260, 4261, 4262));
        assert_eq!(
            plan.command(second),
            "'/bin/raft lookupd' --name=x --log-level=debug --name=n2 \
             --tcp-address=127.0.0.1:4260 --http-address=127.0.0.1:4261 \
             --peer-address=127.0.0.1:4262 --broadcast-address=127.0.0.1 \
             --initial-cluster=n1=127.0.0.1:4162,n2=127.0.0.1:4262,n3=127.0.0.1:4362 \
             --data-path=/data/n2"
        );
    }

    #[test]
    fn an_existing_cluster_is_continued() {
        let shape = |nodes, base_port, known| {
            let plan = lay_out(nodes, base_port, known, &[]);
            plan.map(|plan| (plan.members.len(), plan.members[0].tcp))
        };
        assert_eq!(shape(None, None, None).unwrap(), (3, 4160));
        assert_eq!(shape(Some(1), Some(9000), None).unwrap(), (1, 9000));
        assert_eq!(shape(None, None, Some((5, 9000))).unwrap(), (5, 9000));
        assert_eq!(
            shape(Some(5), Some(9000), Some((3, 9000))).unwrap(),
            (5, 9000)
        );
        for (nodes, base_port, text) in [
            (Some(1), None, "use --nodes 3 or another --data-path"),
            (
                None,
                Some(4160),
                "use --base-port 9000 or another --data-path",
            ),
        ] {
            let said = shape(nodes, base_port, Some((3, 9000)))
                .unwrap_err()
                .to_string();
            assert!(said.contains(text), "{said}");
        }
    }
}
