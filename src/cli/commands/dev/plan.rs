//! Determines the processes to start and their flags, and describes them to the user. PURE, except that a start command
//! looks for the files that it names.

use std::path::PathBuf;

use super::certs::DevCredentials;
use crate::cli::commands::dev::{DevCommand, HOST};
use crate::cli::output::shell_quote;
use crate::error::CliError;
use crate::text::secret_path::show_args;

/// Distance between the ports of two members.
const PORT_STRIDE: u16 = 100;

/// The number of members and the first port, unless the data path has others.
const DEFAULT_LAYOUT: ClusterLayout = ClusterLayout {
    member_count: 3,
    base_port: 4160,
};

/// A cluster on this machine.
#[derive(Debug)]
pub(crate) struct ClusterPlan {
    pub(super) program: PathBuf,
    pub(super) data_path: PathBuf,
    pub(super) members: Vec<MemberSpec>,
    /// Certificates and a token; `None` if everybody may do everything.
    pub(super) credentials: Option<DevCredentials>,
    pub(super) member_flags: Vec<String>,
    pub(super) is_existing: bool,
    pub(super) base_port: u16,
}

/// What an earlier start recorded in the data path.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterLayout {
    pub(super) member_count: u16,
    pub(super) base_port: u16,
}

/// The name, ports and data of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MemberSpec {
    pub(super) name: String,
    pub(super) tcp_port: u16,
    pub(super) http_port: u16,
    pub(super) peer_port: u16,
    pub(super) https_port: u16,
    data_path: PathBuf,
}

impl ClusterPlan {
    /// Assigns names, ports and data paths. A cluster that has run before must keep its members and ports.
    pub(super) fn build(
        args: DevCommand,
        program: PathBuf,
        data_path: PathBuf,
        stored: Option<ClusterLayout>,
    ) -> Result<ClusterPlan, CliError> {
        let default = stored.unwrap_or(DEFAULT_LAYOUT);
        let number = args.nodes.unwrap_or(default.member_count);
        let base_port = args.base_port.unwrap_or(default.base_port);
        if let Some(stored) = stored {
            let shown = data_path.display();
            if number < stored.member_count {
                return Err(CliError::other(format!(
                    "{shown} has the data of {0} members, so {number} may have no quorum: use \
                     --nodes {0} or another --data-path",
                    stored.member_count
                )));
            }
            if base_port != stored.base_port {
                return Err(CliError::other(format!(
                    "the members in {shown} use ports starting at {0}: use --base-port {0} or another \
                     --data-path",
                    stored.base_port
                )));
            }
        }
        let last_port = u32::from(base_port) + u32::from((number - 1) * PORT_STRIDE) + 3;
        if last_port > u32::from(u16::MAX) {
            return Err(CliError::other(format!(
                "--base-port {base_port} is too high: the last port would be {last_port}"
            )));
        }
        let specs = (1..=number).map(|number| {
            let tcp = base_port + (number - 1) * PORT_STRIDE;
            MemberSpec {
                name: member_name(number),
                tcp_port: tcp,
                http_port: tcp + 1,
                peer_port: tcp + 2,
                https_port: tcp + 3,
                data_path: data_path.join(member_name(number)),
            }
        });
        Ok(ClusterPlan {
            program,
            members: specs.collect(),
            credentials: args.secure.then(|| DevCredentials::new(&data_path)),
            data_path,
            member_flags: args.member_flags,
            is_existing: stored.is_some(),
            base_port,
        })
    }

    /// The flags of a member.
    pub(super) fn flags_for(&self, member: &MemberSpec) -> Vec<String> {
        let peer = |other: &MemberSpec| format!("{}={HOST}:{}", other.name, other.peer_port);
        let peers: Vec<String> = self.members.iter().map(peer).collect();
        // The plan's flags come last, to take precedence.
        let mut flags = self.member_flags.clone();
        if let Some(credentials) = &self.credentials {
            flags.extend(credentials.member_flags(member.https_port));
        }
        flags.extend([
            format!("--name={}", member.name),
            format!("--tcp-address={HOST}:{}", member.tcp_port),
            format!("--http-address={HOST}:{}", member.http_port),
            format!("--peer-address={HOST}:{}", member.peer_port),
            format!("--broadcast-address={HOST}"),
            format!("--initial-cluster={}", peers.join(",")),
            format!("--data-path={}", member.data_path.display()),
        ]);
        flags
    }

    /// The command that starts a member by hand, from any directory.
    pub(super) fn start_command(&self, member: &MemberSpec) -> String {
        let mut args = show_args(&self.flags_for(member));
        args.insert(0, self.program.display().to_string());
        args.iter()
            .map(|arg| shell_quote(arg))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// The table of members.
    pub(super) fn member_table(&self, pids: &[u32]) -> String {
        let row = |cells: [&str; 6]| {
            let [name, tcp, http, peer, pid, data] = cells;
            format!("  {name:<7} {tcp:<16} {http:<23} {peer:<16} {pid:<8} {data}\n")
        };
        let mut table = row(["member", "nsqd (V1)", "HTTP", "peers", "pid", "data"]);
        for (member, pid) in self.members.iter().zip(pids) {
            table += &row([
                &member.name,
                &format!("{HOST}:{}", member.tcp_port),
                &self.client_url(member),
                &format!("{HOST}:{}", member.peer_port),
                &pid.to_string(),
                &member.data_path.display().to_string(),
            ]);
        }
        table
    }

    /// Where clients find a member.
    fn client_url(&self, member: &MemberSpec) -> String {
        match self.credentials {
            Some(_) => format!("https://{HOST}:{}", member.https_port),
            None => format!("http://{HOST}:{}", member.http_port),
        }
    }

    /// Commands to try.
    pub(super) fn example_commands(&self) -> String {
        let urls: Vec<_> = self
            .members
            .iter()
            .map(|member| self.client_url(member))
            .collect();
        let last_url = urls.last().map_or("", String::as_str);
        let lookupds: String = self
            .members
            .iter()
            .map(|member| format!(" --lookupd-tcp-address={HOST}:{}", member.tcp_port))
            .collect();
        let steps = match &self.credentials {
            Some(credentials) => credentials.example_commands(&self.program, &urls),
            None => curl_steps(&urls),
        };
        format!(
            "  Try, in another terminal:\n\n    {steps}\n  \
             With NSQ, from https://nsq.io/deployment/installing.html, point an nsqd at the members:\n\n    \
             nsqd --data-path=$(mktemp -d) --broadcast-address={HOST}{lookupds}\n\n  \
             Each member has a web UI, such as {last_url}/ui. Press Ctrl-C to stop all members.\n"
        )
    }
}

/// Writes at one member and reads at another, after the leader's death if the cluster can survive that.
fn curl_steps(urls: &[String]) -> String {
    let write = |url| format!("curl -X POST '{url}/channel/create?topic=orders&channel=billing'");
    let read = |url| format!("curl -s '{url}/lookup?topic=orders'");
    let steps = match urls {
        [first, second, third, ..] => vec![
            write(first),
            "kill -9 PID    # the leader, which the line \"ready\" names".into(),
            format!("{} || {}", read(second), read(third)),
        ],
        _ => urls
            .first()
            .map(write)
            .into_iter()
            .chain(urls.last().map(read))
            .collect(),
    };
    steps.join("\n    ") + "\n"
}

/// The name of the member with this number, and of its directory in the data path.
pub(super) fn member_name(number: impl std::fmt::Display) -> String {
    format!("n{number}")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::cli::{Command, parse_line};

    /// Plans `raftlookupd dev` with these flags. `stored` is the number of members and the port of an earlier start.
    pub(in crate::cli::commands::dev) fn build(
        flags: &str,
        stored: Option<(u16, u16)>,
    ) -> Result<ClusterPlan, CliError> {
        let Ok(Command::Dev(args)) = parse_line(&format!("dev {flags}")) else {
            panic!("{flags}");
        };
        let stored = stored.map(|(member_count, base_port)| ClusterLayout {
            member_count,
            base_port,
        });
        ClusterPlan::build(args, "/bin/raft lookupd".into(), "/data".into(), stored)
    }

    #[test]
    fn members_get_their_own_ports_and_flags() {
        let plan = build("-- --name=x --log-level=debug", None).unwrap();
        assert_eq!(
            plan.start_command(&plan.members[1]),
            "'/bin/raft lookupd' --name=x --log-level=debug --name=n2 \
             --tcp-address=127.0.0.1:4260 --http-address=127.0.0.1:4261 \
             --peer-address=127.0.0.1:4262 --broadcast-address=127.0.0.1 \
             --initial-cluster=n1=127.0.0.1:4162,n2=127.0.0.1:4262,n3=127.0.0.1:4362 \
             --data-path=/data/n2"
        );
    }

    #[test]
    fn an_existing_cluster_is_continued() {
        for (flags, stored, expected) in [
            ("", None, (3, 4160)),
            ("--nodes 1 --base-port=9000", None, (1, 9000)),
            ("", Some((5, 9000)), (5, 9000)),
            ("--nodes=5 --base-port=9000", Some((3, 9000)), (5, 9000)),
        ] {
            let members = build(flags, stored).unwrap().members;
            assert_eq!((members.len(), members[0].tcp_port), expected, "{flags}");
        }
        for (flags, advice) in [
            ("--nodes=1", "--nodes 3"),
            ("--base-port=4160", "--base-port 9000"),
        ] {
            let error = build(flags, Some((3, 9000))).unwrap_err();
            let advice = format!("use {advice} or another --data-path");
            assert!(error.reason.contains(&advice), "{error}");
        }
    }
}
