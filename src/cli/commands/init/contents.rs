//! Generates the text of the files that `init` writes, and adapts existing files to a new member. PURE.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use toml::{Spanned, Value};

use crate::auth::{hex, sha256};
use crate::cli::commands::init::file::{ADMIN_TOKEN, AUTH, CA, CERTIFICATE, KEY, SECRET};
use crate::cli::commands::init::members::{Member, Ports, initial_cluster};
use crate::cli::output::shell_quote;
use crate::config::{CA_FILE_VAR, ENDPOINTS_VAR, TOKEN_FILE_VAR, parse_initial_cluster};
use crate::net::address::{is_loopback_host, join_host_port, split_host_port};
use crate::text::toml_file::explain_error;

/// The script that copies a member's files to where its configuration expects them.
pub(super) const INSTALLER: &str = include_str!("install.sh");

/// The SHA-256 hash of a script that existing directories can still contain, and that replaces files before it checks
/// them.
const OUTDATED_INSTALLER_HASH: &str =
    "5d1078335c31a5032293e3809b8b7a35731d4d4e86ede2d97be92bd6a1ebfa5b";

pub(super) const GITIGNORE: &str = "# This directory contains keys and tokens.\n*\n";

/// Whether a script is that outdated one, without edits of the operator.
pub(super) fn is_outdated_installer(script: &str) -> bool {
    hex(&sha256(script)) == OUTDATED_INSTALLER_HASH
}

/// The configuration of a member of a new cluster.
pub(super) fn config(member: &Member, members: &[Member], allow: Option<&str>) -> String {
    let Member { name, host, ports } = member;
    let Ports {
        tcp,
        http,
        peer,
        https,
    } = ports;
    // The default ports are left out, so that a migration can append others for a while.
    let client_addresses = if *tcp == Ports::DEFAULT.tcp {
        String::new()
    } else {
        format!("tcp_address = \"0.0.0.0:{tcp}\"\nhttp_address = \"0.0.0.0:{http}\"\n")
    };
    let initial_cluster = initial_cluster(members);
    let comment = if allow.is_some() { "" } else { "#" };
    let networks = allow.unwrap_or("10.0.0.0/8");
    format!(
        r#"# The keys are the flags of `raftlookupd --help`, with underscores. Check a change before you restart the member:
#   runuser -u raftlookupd -- raftlookupd check-config --config=/etc/raftlookupd.toml

name = "{name}"
broadcast_address = "{host}"
initial_cluster = "{initial_cluster}"
data_path = "/var/lib/raftlookupd"
{client_addresses}
# The members authenticate each other, and encrypt their traffic.
peer_address = "0.0.0.0:{peer}"
cluster_secret_file = "/etc/raftlookupd/{SECRET}"
peer_tls_cert = "/etc/raftlookupd/{CERTIFICATE}"
peer_tls_key = "/etc/raftlookupd/{KEY}"
peer_tls_root_ca_file = "/etc/raftlookupd/{CA}"

# Changes require a token, which clients send over HTTPS. Plain HTTP stays available, because nsqds need it.
https_address = "0.0.0.0:{https}"
tls_cert = "/etc/raftlookupd/{CERTIFICATE}"
tls_key = "/etc/raftlookupd/{KEY}"
auth_file = "/etc/raftlookupd/{AUTH}"

# The networks from which nsqds, HTTP clients and members may connect.
{comment}tcp_allow = "{networks},127.0.0.0/8,::1"
{comment}http_allow = "{networks},127.0.0.0/8,::1"
{comment}peer_allow = "{networks},127.0.0.0/8,::1"

# The leader writes a backup every day. Copy the backups off the machines.
backup_folder = "/var/backups/raftlookupd"
backup_interval = "24h"
backup_keep = 7
"#
    )
}

/// An auth file with these entries of tokens.
pub(super) fn auth_file(entries: &[&str]) -> String {
    format!(
        "# nsqds, consumers and Prometheus need no token. `raftlookupd token` prints the entry of a new token.\n\
         anonymous = [\"read\"]\n\n{}",
        entries.join("\n")
    )
}

/// The variables with which commands need no flags.
pub(super) fn variables(directory: &Path, members: &[Member]) -> String {
    let path = |name| shell_quote(&directory.join(name).to_string_lossy());
    format!(
        "# Source this file to use the raftlookupd commands without flags.\n\
         {}\n\
         export {CA_FILE_VAR}={}\n\
         export {TOKEN_FILE_VAR}={}\n",
        endpoints_line(members, ""),
        path(CA),
        path(ADMIN_TOKEN)
    )
}

/// Replaces the endpoints in a file of variables, and keeps its other lines.
pub(super) fn with_endpoints(variables: &str, members: &[Member]) -> String {
    let prefix = format!("export {ENDPOINTS_VAR}=");
    let mut lines: Vec<_> = variables.lines().map(String::from).collect();
    match lines.iter_mut().rfind(|line| line.starts_with(&prefix)) {
        Some(line) => *line = endpoints_line(members, line),
        None => lines.push(endpoints_line(members, "")),
    }
    lines.join("\n") + "\n"
}

/// A port that was edited only in the previous line, such as a forwarded one, stays.
fn endpoints_line(members: &[Member], previous: &str) -> String {
    let url = |member: &Member| {
        let prefix = format!("https://{}", join_host_port(&member.host, ""));
        let edited = previous
            .split(['=', ',', '\'', '"'])
            .find_map(|url| url.strip_prefix(&prefix)?.parse().ok())
            .filter(|_| member.ports.https == Ports::DEFAULT.https);
        format!("{prefix}{}", edited.unwrap_or(member.ports.https))
    };
    let urls = members.iter().map(url).collect::<Vec<_>>().join(",");
    format!("export {ENDPOINTS_VAR}={}", shell_quote(&urls))
}

/// The configuration of an existing member, which the operator may have edited.
pub(super) struct ConfigFile {
    text: String,
    values: BTreeMap<String, Spanned<Value>>,
}

impl ConfigFile {
    pub(super) fn parse(text: String) -> Result<ConfigFile, String> {
        let values = toml::from_str(&text).map_err(|error| explain_error(&text, &error))?;
        Ok(ConfigFile { text, values })
    }

    /// The value of a key, if it is a string.
    pub(super) fn string(&self, key: &str) -> Option<&str> {
        self.values.get(key)?.get_ref().as_str()
    }

    fn required(&self, key: &str) -> Result<&str, String> {
        self.string(key)
            .ok_or(format!("{key} must be set to a string"))
    }

    /// The names and peer addresses in `initial_cluster`.
    pub(super) fn listed_members(&self) -> Result<BTreeMap<String, String>, String> {
        parse_initial_cluster(self.required("initial_cluster")?)
    }

    /// The member that this file configures. Its host is the one that its peers dial, because the broadcast address may
    /// be that of a load balancer.
    pub(super) fn member(&self) -> Result<Member, String> {
        let name = self.required("name")?;
        let listed = self.listed_members()?;
        let address = listed
            .get(name)
            .ok_or(format!("initial_cluster does not list {name:?}"))?;
        let ports = Ports {
            tcp: self.port("tcp_address").unwrap_or(Ports::DEFAULT.tcp),
            http: self.port("http_address").unwrap_or(Ports::DEFAULT.http),
            https: self.port("https_address").unwrap_or(Ports::DEFAULT.https),
            ..Ports::DEFAULT
        };
        Member::parse(&format!("{name}={address}"), ports)
    }

    fn port(&self, key: &str) -> Option<u16> {
        let (_, port) = split_host_port(self.string(key)?).ok()?;
        port.parse().ok()
    }

    /// Turns the configuration of `model` into that of `member`. Comments and all other settings are kept.
    pub(super) fn adapt(&self, model: &Member, member: &Member, members: &[Member]) -> String {
        self.replace_strings(|key, value| match key {
            "name" => Some(member.name.clone()),
            "initial_cluster" => Some(initial_cluster(members)),
            "broadcast_address" if value == model.host => Some(member.host.clone()),
            _ if key.ends_with("_address") => {
                let (host, port) = split_host_port(value).ok()?;
                let host = if host == model.host {
                    &member.host
                } else {
                    host
                };
                let port = if key.starts_with("peer_") {
                    member.ports.peer
                } else {
                    port.parse().ok()?
                };
                Some(join_host_port(host, port))
            }
            _ => None,
        })
    }

    /// The settings that `adapt` leaves with the address of another host. It may be a load balancer, or the model's machine.
    pub(super) fn foreign_addresses(&self, model: &Member) -> Vec<String> {
        let keys = self.values.keys().filter(|key| key.ends_with("_address"));
        keys.filter_map(|key| {
            let value = self.string(key)?;
            let host = split_host_port(value).map_or(value, |(host, _)| host);
            let fits_any_machine =
                ["", "-", "0.0.0.0", "::"].contains(&host) || is_loopback_host(host);
            (!fits_any_machine && host != model.host).then(|| format!("{key} = {value:?}"))
        })
        .collect()
    }

    /// Changes only the list of members.
    pub(super) fn with_members(&self, members: &[Member]) -> String {
        self.replace_strings(|key, _| (key == "initial_cluster").then(|| initial_cluster(members)))
    }

    fn replace_strings(&self, new_value: impl Fn(&str, &str) -> Option<String>) -> String {
        let mut changes: Vec<_> = self
            .values
            .iter()
            .filter_map(|(key, value)| {
                Some((value.span(), new_value(key, value.get_ref().as_str()?)?))
            })
            .collect();
        // From the end of the file, so that the remaining positions stay valid.
        changes.sort_by_key(|(span, _)| Reverse(span.start));
        let mut text = self.text.clone();
        for (span, value) in changes {
            text.replace_range(span, &format!("\"{value}\""));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_member_gets_its_own_addresses_and_the_operators_edits() {
        let edited = "name='a' # the first\n\
                      broadcast_address = 'balancer'\n\
                      tcp_address = 'host1:4160'\n\
                      initial_cluster = 'a=host1:4162'\n\
                      backup_keep = 30\n";
        let config = ConfigFile::parse(edited.into()).unwrap();
        let members = [
            config.member().unwrap(),
            Member::parse("b=fd00::2", Ports::DEFAULT).unwrap(),
        ];
        assert_eq!(
            config.foreign_addresses(&members[0]),
            ["broadcast_address = \"balancer\""]
        );
        assert_eq!(
            config.adapt(&members[0], &members[1], &members),
            "name=\"b\" # the first\n\
             broadcast_address = 'balancer'\n\
             tcp_address = \"[fd00::2]:4160\"\n\
             initial_cluster = \"a=host1:4162,b=[fd00::2]:4162\"\n\
             backup_keep = 30\n"
        );
    }
}
