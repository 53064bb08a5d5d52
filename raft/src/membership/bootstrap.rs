//! Bootstraps a cluster, or joins an existing one, with an empty data path.
//!
//! With `--initial-cluster`, exactly one member (the first by name) bootstraps the cluster, and only when every listed
//! member responds and none belongs to a cluster yet. The members' instances are part of the first membership. So a
//! member that lost its disk and is restarted with the same flags finds a cluster that has recorded another instance
//! under its name. It joins under a new node id and replaces the old node, because Raft is unsafe if a voter loses its
//! votes but keeps its id (thesis, 3.8).

mod rules;

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::cluster_state::identity::OwnMembership;
use crate::config::StartupStatus;
use crate::error::{Error, Result};
use crate::peer::client::{CallError, PeerClient};
use crate::peer::message::{
    ClusterInfo, Hello, HelloResponse, JoinRequest, JoinResponse, RemoteError,
};
use crate::timing::{CONNECT_AND_RPC_TIMEOUT, JOIN_TIMEOUT};
use crate::types::PeerNode;
use rules::{
    HelloResponses, check_addresses, check_name, describe_missing, describe_next_step, has_port,
    membership_in, responses_if_all_fresh, single_member_hint,
};

/// Interval between attempts to reach the other members.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The shorter interval once all members are present, and only wait for the first one to bootstrap the cluster.
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Interval between log lines that name the missing members.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Creates the membership of a new cluster of one.
pub(crate) fn bootstrap_single_member(cluster: u128, me: PeerNode) -> OwnMembership {
    OwnMembership {
        cluster,
        id: 1,
        initial_members: Some([(1, me)].into()),
    }
}

/// Waits for the other members and bootstraps a cluster with them, or joins the cluster that they belong to. Waits
/// indefinitely, and reports the reason in `startup`.
pub(crate) async fn bootstrap_or_join(
    new_cluster_id: u128,
    me: &Hello,
    address: &str,
    peers: &PeerClient,
    startup: &StartupStatus,
) -> Result<OwnMembership> {
    let mut last_logged = Instant::now();
    let mut logged_rejection = None;
    loop {
        let responses = send_hellos(me, peers).await;
        let mut rejection = None;
        for (name, response) in &responses {
            let Ok(response) = response else { continue };
            check_name(name, me, response)?;
            let Some(formed) = &response.cluster else {
                continue;
            };
            if let Some(own) = membership_in(formed, me) {
                return Ok(own);
            }
            check_addresses(me, formed, &responses)?;
            match join(formed, me, address, peers).await? {
                JoinOutcome::Joined(own) => return Ok(own),
                JoinOutcome::Rejected(reason) => {
                    rejection = Some(reason + &single_member_hint(formed));
                }
                JoinOutcome::NoLeader => {}
            }
        }
        if let Some(fresh) = responses_if_all_fresh(me, &responses)?
            && let Some((first, _)) = me.initial_cluster.first()
            && *first == me.name
        {
            return Ok(new_cluster_membership(new_cluster_id, me, &fresh));
        }
        // A rejection says what to do, so it is logged immediately, and then periodically.
        if last_logged.elapsed() > WAITING_LOG_INTERVAL
            || rejection.is_some() && rejection != logged_rejection
        {
            last_logged = Instant::now();
            match &rejection {
                Some(reason) => tracing::info!(reason, "waiting to be admitted"),
                None => tracing::info!(
                    missing = describe_missing(me, &responses),
                    "waiting for the other members to form the cluster"
                ),
            }
            logged_rejection.clone_from(&rejection);
        }
        let waiting = || describe_missing(me, &responses) + &describe_next_step(&responses);
        startup.set_waiting(&rejection.unwrap_or_else(waiting));
        let all_responded = responses.values().all(|response| response.is_ok());
        tokio::time::sleep(if all_responded {
            FAST_RETRY_INTERVAL
        } else {
            RETRY_INTERVAL
        })
        .await;
    }
}

async fn send_hellos(me: &Hello, peers: &PeerClient) -> HelloResponses {
    let others = me
        .initial_cluster
        .iter()
        .filter(|(name, _)| *name != me.name);
    let requests = others.map(|(name, address)| async move {
        let response = peers.call_address(address, me.clone(), CONNECT_AND_RPC_TIMEOUT);
        (name.clone(), response.await)
    });
    join_all(requests).await.into_iter().collect()
}

/// The outcome of a request to join a cluster.
enum JoinOutcome {
    Joined(OwnMembership),
    /// Not admitted yet, for this reason.
    Rejected(String),
    NoLeader,
}

async fn join(
    formed: &ClusterInfo,
    me: &Hello,
    address: &str,
    peers: &PeerClient,
) -> Result<JoinOutcome> {
    let members = formed.members.iter();
    let leader = members.clone().find(|(id, _)| Some(*id) == formed.leader);
    let Some((_, leader)) = leader.filter(|(_, node)| has_port(node)) else {
        return Ok(JoinOutcome::NoLeader);
    };
    let node = PeerNode {
        name: me.name.clone(),
        address: address.to_string(),
        instance: me.instance,
    };
    let call = peers.call_address(&leader.address, JoinRequest { node }, JOIN_TIMEOUT);
    match call.await {
        Ok(JoinResponse { cluster, id }) => {
            tracing::info!(
                cluster = %format_args!("{cluster:032x}"),
                leader = leader.name,
                id,
                "the cluster already exists and this data path is empty: joined as a new member"
            );
            Ok(JoinOutcome::Joined(OwnMembership {
                cluster,
                id,
                initial_members: None,
            }))
        }
        Err(CallError::Remote(taken @ RemoteError::NameTaken { .. })) => {
            Err(Error::Membership(taken.to_string()))
        }
        Err(CallError::Remote(remote_error)) => Ok(JoinOutcome::Rejected(remote_error.to_string())),
        Err(error) => {
            let reason = format!("{}, the leader: {error}", leader.name);
            Ok(JoinOutcome::Rejected(reason))
        }
    }
}

/// Creates the membership of a new cluster. Node ids follow the order of the names, so every member would assign the
/// same ids.
fn new_cluster_membership(cluster: u128, me: &Hello, others: &[&HelloResponse]) -> OwnMembership {
    let instance = |name: &str| {
        others
            .iter()
            .find(|response| response.identity.name == name)
            .map_or(me.instance, |response| response.identity.instance)
    };
    let members = (1..).zip(&me.initial_cluster).map(|(id, (name, address))| {
        let node = PeerNode {
            name: name.clone(),
            address: address.clone(),
            instance: instance(name),
        };
        (id, node)
    });
    OwnMembership {
        cluster,
        id: 1,
        initial_members: Some(members.collect()),
    }
}

#[cfg(test)]
mod tests;
