//! Describes what the operator has to do with the files that `init` has written. PURE.

use std::path::Path;

use crate::cli::commands::init::file::{
    CA_KEY, CERTIFICATE, CONFIG, INSTALLER, KEY, NSQADMIN_TOKEN, VARIABLES,
};
use crate::cli::commands::init::members::{Member, Ports, initial_cluster};
use crate::cli::output::{pluralize, shell_quote};
use crate::net::address::join_host_port;

pub(super) fn new_cluster(
    root: &Path,
    members: &[Member],
    has_allow_lists: bool,
    expiry: &str,
) -> String {
    let mut text = format!(
        "Wrote the files of {count} to {root}. Keep this directory private, and do not lose {CA_KEY}.
{expiry}

1. Copy each member's directory to its machine:
{copy}
2. On each machine, install the raftlookupd package, and run as root:
{install}   If nsqlookupd uses the same ports there, follow \"Swap in place\" in docs/migration.md instead.

3. Check the cluster from this machine:
     . {variables}
     raftlookupd status

{flags}
nsqadmin can delete and tombstone only through a proxy that adds {NSQADMIN_TOKEN}: see docs/installation.md.
",
        count = pluralize(members.len(), "member"),
        root = root.display(),
        copy = copy_commands(root, members),
        install = for_each_machine(members, install_command),
        variables = quoted_path(root, VARIABLES),
        flags = client_flags(members),
    );
    if let Some(first) = members.first()
        && !has_allow_lists
    {
        let port = first.ports.tcp;
        text += &format!(
            "Any machine that reaches port {port} can register as an nsqd. To restrict that, set the allow-lists in \
             each {CONFIG}.\n"
        );
    }
    if members.len() < 3 {
        text += "A cluster needs three members to survive the loss of one.\n";
    }
    text
}

/// `model` is the member whose configuration was copied. If it has the same name, it is being replaced.
pub(super) fn new_member(
    root: &Path,
    member: &Member,
    model: &Member,
    members: &[Member],
    expiry: &str,
) -> String {
    let name = &member.name;
    let address = shell_quote(&member.peer_address());
    let announce = if model.name == *name {
        format!("replace {name} {name} {address}")
    } else {
        format!("add {name} {address} --wait")
    };
    let new = std::slice::from_ref(member);
    format!(
        "Wrote {directory} with the settings of {model}, and updated the list of members in the other configurations and in {VARIABLES}.
{expiry}

1. Copy the member's directory to its machine:
{copy}
2. Load the variables. Unless the member moves with its data, announce it. That command waits for the next step:
     . {variables}
     raftlookupd cluster {announce}

3. On the machine, install the raftlookupd package, and run as root:
{install}
4. Tell the running nsqds, and then give their configuration and the consumers the flags below:
     raftlookupd nsqds update --replace --yes

5. Copy and install the other members' directories, and restart those members one by one. They get this list:
     initial_cluster = \"{list}\"

{flags}
",
        directory = quoted_path(root, name),
        model = model.name,
        variables = quoted_path(root, VARIABLES),
        copy = copy_commands(root, new),
        install = for_each_machine(new, install_command),
        list = initial_cluster(members),
        flags = client_flags(members),
    )
}

pub(super) fn renewal(root: &Path, members: &[Member], expiry: &str) -> String {
    let install = |name: &str| {
        format!(
            "install -o raftlookupd -m 600 -t /etc/raftlookupd {name}/{CERTIFICATE} {name}/{KEY}"
        )
    };
    format!(
        "Renewed the certificates of {count} in {root}.
{expiry}

1. Copy each member's directory to its machine:
{copy}
2. On each machine, run as root. The member reloads the files without a restart:
{install}",
        count = pluralize(members.len(), "member"),
        root = root.display(),
        copy = copy_commands(root, members),
        install = for_each_machine(members, install),
    )
}

fn copy_commands(root: &Path, members: &[Member]) -> String {
    let command = |member: &Member| {
        let source = quoted_path(root, &member.name);
        // scp writes the home directory of a host like an address without a port.
        let target = shell_quote(&join_host_port(&member.host, ""));
        format!("     scp -rp {source} {target}\n")
    };
    members.iter().map(command).collect()
}

fn install_command(name: &str) -> String {
    format!("sh {name}/{INSTALLER} && systemctl enable --now raftlookupd")
}

fn for_each_machine(members: &[Member], command: impl Fn(&str) -> String) -> String {
    let line = |member: &Member| format!("     {}   # on {}\n", command(&member.name), member.host);
    members.iter().map(line).collect()
}

fn client_flags(members: &[Member]) -> String {
    format!(
        "Flags for nsqd:      {}\nFlags for consumers: {}",
        address_flags("--lookupd-tcp-address", members, |ports| ports.tcp),
        address_flags("--lookupd-http-address", members, |ports| ports.http)
    )
}

fn address_flags(flag: &str, members: &[Member], port: fn(Ports) -> u16) -> String {
    let flag =
        |member: &Member| shell_quote(&format!("{flag}={}", member.address(port(member.ports))));
    members.iter().map(flag).collect::<Vec<_>>().join(" ")
}

fn quoted_path(root: &Path, name: &str) -> String {
    shell_quote(&root.join(name).to_string_lossy())
}
