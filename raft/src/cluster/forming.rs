//! Bootstraps a cluster, or joins an existing one, with an empty data path.
//!
//! With `--initial-cluster`, exactly one member (the first by name) bootstraps the cluster, and only when every listed
//! member responds and none belongs to a cluster yet. The members' instances are part of the first membership. So a
//! member that lost its disk and is restarted with the same flags finds a cluster that has recorded another instance
//! under its name. It joins under a new node id and replaces the old node, because Raft is unsafe if a voter loses its
//! votes but keeps its id (thesis, 3.8).

mod rules;

use std::time::{Duration, Instant};

use crate::cluster::identity::OwnMembership;
use crate::config::Startup;
use crate::error::{Error, Result};
use crate::peer::client::{CallError, FIRST_ANSWER, PeerClient};
use crate::peer::message::{
    ClusterInfo, Hello, HelloResponse, JoinRequest, JoinResponse, RemoteError,
};
use crate::types::PeerNode;
use rules::{
    Answers, all_fresh, check_addresses, check_name, has_port, if_alone, missing, next_step,
    place_in,
};

/// Interval between attempts to reach the other members.
const RETRY: Duration = Duration::from_millis(100);

/// The shorter interval once all members are present, and only wait for the first one to bootstrap the cluster.
const SOON: Duration = Duration::from_millis(10);

/// Interval between log lines that name the missing members.
const REMIND: Duration = Duration::from_secs(5);

/// Timeout for a join request, which includes a membership change.
const CHANGE: Duration = Duration::from_secs(15);

/// Creates the membership of a new cluster of one.
pub(crate) fn alone(me: PeerNode) -> OwnMembership {
    OwnMembership {
        cluster: rand::random(),
        id: 1,
        founding: Some([(1, me)].into()),
    }
}

/// Waits for the other members and bootstraps a cluster with them, or joins the cluster that they belong to. Waits
/// indefinitely, and reports the reason in `startup`.
pub(crate) async fn with_others(
    me: &Hello,
    address: &str,
    peers: &PeerClient,
    startup: &Startup,
) -> Result<OwnMembership> {
    let mut reminded = Instant::now();
    let mut logged = None;
    loop {
        let answers = ask_all(me, peers).await;
        let mut refused = None;
        for (name, answer) in &answers {
            let Ok(answer) = answer else { continue };
            check_name(name, me, answer)?;
            let Some(formed) = &answer.formed else {
                continue;
            };
            if let Some(own) = place_in(formed, me) {
                return Ok(own);
            }
            check_addresses(me, formed)?;
            match join(formed, me, address, peers).await? {
                Admission::Joined(own) => return Ok(own),
                Admission::Refused(reason) => refused = Some(reason + &if_alone(formed)),
                Admission::NoLeader => {}
            }
        }
        let first = me.initial.first().is_some_and(|(name, _)| *name == me.name);
        if let Some(fresh) = all_fresh(me, &answers)?
            && first
        {
            return Ok(found(me, &fresh));
        }
        // A rejection says what to do, so it is logged immediately, and then periodically.
        if reminded.elapsed() > REMIND || refused.is_some() && refused != logged {
            reminded = Instant::now();
            match &refused {
                Some(reason) => tracing::info!(reason, "waiting to be admitted"),
                None => tracing::info!(
                    missing = missing(me, &answers),
                    "waiting for the other members to form the cluster"
                ),
            }
            logged.clone_from(&refused);
        }
        startup.waits(&refused.unwrap_or_else(|| missing(me, &answers) + &next_step(&answers)));
        let all_there = answers.values().all(|answer| answer.is_ok());
        tokio::time::sleep(if all_there { SOON } else { RETRY }).await;
    }
}

async fn ask_all(me: &Hello, peers: &PeerClient) -> Answers {
    let mut questions = tokio::task::JoinSet::new();
    for (name, address) in &me.initial {
        if *name == me.name {
            continue;
        }
        let (name, address) = (name.clone(), address.clone());
        let (me, peers) = (me.clone(), peers.clone());
        questions.spawn(async move {
            let answer = peers.ask(&address, me, FIRST_ANSWER).await;
            (name, answer)
        });
    }
    questions.join_all().await.into_iter().collect()
}

/// The outcome of a request to join a cluster.
enum Admission {
    Joined(OwnMembership),
    /// Not admitted yet, for this reason.
    Refused(String),
    NoLeader,
}

async fn join(
    formed: &ClusterInfo,
    me: &Hello,
    address: &str,
    peers: &PeerClient,
) -> Result<Admission> {
    let members = formed.members.iter();
    let leader = members.clone().find(|(id, _)| Some(*id) == formed.leader);
    let Some((_, leader)) = leader.filter(|(_, node)| has_port(node)) else {
        return Ok(Admission::NoLeader);
    };
    let node = PeerNode {
        name: me.name.clone(),
        address: address.to_string(),
        instance: me.instance,
    };
    match peers
        .ask(&leader.address, JoinRequest { node }, CHANGE)
        .await
    {
        Ok(JoinResponse { cluster, id }) => {
            tracing::info!(
                cluster = %format_args!("{cluster:032x}"),
                leader = leader.name,
                id,
                "the cluster already exists and this data path is empty: joined as a new member"
            );
            let founding = None;
            Ok(Admission::Joined(OwnMembership {
                cluster,
                id,
                founding,
            }))
        }
        Err(CallError::Declined(taken @ RemoteError::NameTaken { .. })) => {
            Err(Error::Membership(taken.to_string()))
        }
        Err(CallError::Declined(declined)) => Ok(Admission::Refused(declined.to_string())),
        Err(error) => {
            let leader = &leader.name;
            Ok(Admission::Refused(format!("{leader}, the leader: {error}")))
        }
    }
}

/// Creates the membership of a new cluster. Node ids follow the order of the names, so every member would assign the
/// same ids.
fn found(me: &Hello, others: &[&HelloResponse]) -> OwnMembership {
    let instance = |name: &str| {
        others
            .iter()
            .find(|answer| answer.me.name == name)
            .map_or(me.instance, |answer| answer.me.instance)
    };
    let members = (1..).zip(&me.initial).map(|(id, (name, address))| {
        let node = PeerNode {
            name: name.clone(),
            address: address.clone(),
            instance: instance(name),
        };
        (id, node)
    });
    OwnMembership {
        cluster: rand::random(),
        id: 1,
        founding: Some(members.collect()),
    }
}

#[cfg(test)]
mod tests;
