//! Decides from the responses of the other members whether to bootstrap a cluster, and describes what is missing. PURE.

use std::collections::BTreeMap;

use crate::cluster_state::identity::OwnMembership;
use crate::error::{Error, Result};
use crate::peer::client::CallError;
use crate::peer::message::{ClusterInfo, Hello, HelloResponse};
use crate::types::PeerNode;

/// The other members' responses, by name.
pub(super) type HelloResponses = BTreeMap<String, std::result::Result<HelloResponse, CallError>>;

/// The responses of the other members, if all have responded and none belongs to a cluster.
///
/// The lists are compared only if no member belongs to a cluster. Such a member may have been restarted with any list,
/// and the fresh members are about to join it.
pub(super) fn responses_if_all_fresh<'a>(
    me: &Hello,
    responses: &'a HelloResponses,
) -> Result<Option<Vec<&'a HelloResponse>>> {
    let present: Vec<_> = responses.values().flatten().collect();
    if present.iter().any(|response| response.cluster_id.is_some()) {
        return Ok(None);
    }
    for response in &present {
        check_initial_cluster(me, &response.identity)?;
    }
    Ok((present.len() == responses.len()).then_some(present))
}

/// Describes the members that keep this one from bootstrapping or joining a cluster, with their addresses and the
/// reasons.
pub(super) fn describe_missing(me: &Hello, responses: &HelloResponses) -> String {
    let missing = me
        .initial_cluster
        .iter()
        .filter_map(|(name, address)| {
            let why = match responses.get(name)? {
                Err(error) => error.to_string(),
                Ok(response) if response.cluster.is_some() => {
                    "its cluster has no leader: see `raftlookupd status` there".into()
                }
                Ok(response) if response.cluster_id.is_some() => {
                    "it belongs to a cluster, and is still loading".into()
                }
                Ok(_) => return None,
            };
            Some(format!("{name} at {address}: {why}"))
        })
        .collect::<Vec<_>>()
        .join(", ");
    match me.initial_cluster.first() {
        // Every member responds.
        Some((first, address)) if missing.is_empty() => {
            format!(
                "{first} at {address}: it must form the cluster, because its name sorts first, and has not done so yet"
            )
        }
        _ => missing,
    }
}

/// Describes what to do about members that do not respond. The other reasons already include a remedy.
pub(super) fn describe_next_step(responses: &HelloResponses) -> String {
    let mut silent = Vec::new();
    for (name, response) in responses {
        if let Err(CallError::ConnectionRefused | CallError::NoResponse(_)) = response {
            silent.push(name.as_str());
        }
    }
    if silent.is_empty() {
        return String::new();
    }
    let mut present = responses.values().flatten();
    let why = if present.any(|response| response.cluster_id.is_some()) {
        ""
    } else {
        ": the first start needs all members of --initial-cluster"
    };
    format!(". Start {}, or check the network{why}", silent.join(", "))
}

/// An additional hint for a rejection by a cluster of one, whose first start may have lacked `--initial-cluster`.
pub(super) fn single_member_hint(formed: &ClusterInfo) -> String {
    match &*formed.members {
        [(_, only)] => format!(
            ". If {0} was started alone by mistake, stop it, run `raftlookupd recover --set-aside` there, and start \
             it again",
            only.name
        ),
        _ => String::new(),
    }
}

/// This member's membership, if the cluster was bootstrapped with this instance.
pub(super) fn membership_in(formed: &ClusterInfo, me: &Hello) -> Option<OwnMembership> {
    let (id, _) = formed
        .members
        .iter()
        .find(|(_, node)| node.instance == me.instance)?;
    Some(OwnMembership {
        cluster: formed.id,
        id: *id,
        initial_members: None,
    })
}

pub(super) fn check_name(name: &str, me: &Hello, response: &HelloResponse) -> Result<()> {
    let found = &response.identity.name;
    if *found == *name {
        return Ok(());
    }
    let listed = me.initial_cluster.iter().find(|(listed, _)| listed == name);
    let address = listed.map_or("HOST:PORT", |(_, address)| address);
    // No member would accept a list that has a name twice.
    let advice = if me.initial_cluster.iter().any(|(listed, _)| listed == found) {
        format!(
            "if {address} is right for {name}, start the member there with --name={name}, and check its --broadcast-address"
        )
    } else {
        format!("if that is the right member, write {found}={address}")
    };
    Err(Error::Membership(format!(
        "--initial-cluster: the address of {name} leads to a member called {found}: {advice}"
    )))
}

fn check_initial_cluster(me: &Hello, peer: &Hello) -> Result<()> {
    let (name, theirs, ours) = (&peer.name, &peer.initial_cluster, &me.initial_cluster);
    if theirs == ours {
        return Ok(());
    }
    let only_in = |whose: String, list: &[(String, String)], other: &[(String, String)]| {
        let only: Vec<_> = list
            .iter()
            .filter(|listed| !other.contains(listed))
            .map(|(name, address)| format!("{name}={address}"))
            .collect();
        (!only.is_empty()).then(|| format!(". Only {whose} has {}", only.join(",")))
    };
    let differences = [
        only_in(format!("that of {name}"), theirs, ours),
        only_in("this member's".into(), ours, theirs),
    ];
    Err(Error::Membership(format!(
        "--initial-cluster: {name} was started with a different list; it must be the same at every member{}",
        differences.into_iter().flatten().collect::<String>()
    )))
}

/// Whether a member can be reached at its recorded address. A member that was started alone has port 0 until it has
/// recorded the port that it was given later.
pub(super) fn has_port(node: &PeerNode) -> bool {
    !node.address.ends_with(":0")
}

/// Refuses a cluster whose recorded addresses differ from the local list. One wrong address must not make this member
/// join another cluster.
pub(super) fn check_addresses(
    me: &Hello,
    formed: &ClusterInfo,
    responses: &HelloResponses,
) -> Result<()> {
    // A member that lags has an old list, and during a replacement, a name has two addresses. So one match is enough.
    let is_recorded = |name: &str, address: &str| {
        let clusters = responses.values().flatten().flat_map(|it| &it.cluster);
        let mut nodes = clusters
            .filter(|it| it.id == formed.id)
            .flat_map(|it| &it.members);
        nodes.any(|(_, node)| node.name == name && node.address == address)
    };
    for (name, address) in &me.initial_cluster {
        let known = formed.members.iter().find(|(_, node)| node.name == *name);
        if let Some((_, node)) = known
            && *name != me.name
            && !is_recorded(name, address)
            && has_port(node)
        {
            return Err(Error::Membership(format!(
                "--initial-cluster: {name} is listed at {address}, but recorded at {} for the cluster that \
                 responds there: correct the list. If the list is right because {name} has a new machine too, first \
                 run `raftlookupd cluster move {name} {address}` against a member of the cluster",
                node.address
            )));
        }
    }
    Ok(())
}
