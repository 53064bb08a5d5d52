//! Bootstraps a cluster, or joins an existing one, with an empty data path.
//!
//! With `--initial-cluster`, exactly one member (the first by name) bootstraps the cluster, and only when every listed
//! member responds and none belongs to a cluster yet. The members' instances are part of the first membership. So a
//! member that lost its disk and is restarted with the same flags finds a cluster that has recorded another instance
//! under its name. It joins under a new node id and replaces the old node, because Raft is unsafe if a voter loses its
//! votes but keeps its id (thesis, 3.8).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cluster::identity::OwnMembership;
use crate::config::Startup;
use crate::error::{Error, Result};
use crate::peer::client::{CallError, FIRST_ANSWER, PeerClient};
use crate::peer::message::{Declined, FormedCluster, Hello, HelloAnswer, Join, JoinAnswer};
use crate::types::PeerNode;

/// Interval between attempts to reach the other members.
const RETRY: Duration = Duration::from_millis(100);

/// The shorter interval once all members are present, and only wait for the first one to bootstrap the cluster.
const SOON: Duration = Duration::from_millis(10);

/// Interval between log lines that name the missing members.
const REMIND: Duration = Duration::from_secs(5);

/// Timeout for a join request, which includes a membership change.
const CHANGE: Duration = Duration::from_secs(15);

/// The other members' responses, by name.
type Answers = BTreeMap<String, std::result::Result<HelloAnswer, CallError>>;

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

/// The responses of the other members, if all have responded and none belongs to a cluster.
///
/// The lists are compared only if no member belongs to a cluster. Such a member may have been restarted with any list,
/// and the fresh members are about to join it.
fn all_fresh<'a>(me: &Hello, answers: &'a Answers) -> Result<Option<Vec<&'a HelloAnswer>>> {
    let there: Vec<_> = answers
        .iter()
        .filter_map(|(name, answer)| {
            let answer = answer.as_ref().ok()?;
            Some((name, answer))
        })
        .collect();
    if there.iter().any(|(_, answer)| answer.belongs_to.is_some()) {
        return Ok(None);
    }
    for (name, answer) in &there {
        check_list(name, me, answer)?;
    }
    let all = there.len() == answers.len();
    Ok(all.then(|| there.into_iter().map(|(_, answer)| answer).collect()))
}

/// Describes the members that keep this one from bootstrapping or joining a cluster, with their addresses and the
/// reasons.
fn missing(me: &Hello, answers: &Answers) -> String {
    let missing = me
        .initial
        .iter()
        .filter_map(|(name, address)| {
            let why = match answers.get(name)? {
                Err(error) => error.to_string(),
                Ok(answer) if answer.formed.is_some() => {
                    "its cluster has no leader: see `raftlookupd status` there".into()
                }
                Ok(answer) if answer.belongs_to.is_some() => {
                    "it belongs to a cluster, and is still loading".into()
                }
                Ok(_) => return None,
            };
            Some(format!("{name} at {address}: {why}"))
        })
        .collect::<Vec<_>>()
        .join(", ");
    match me.initial.first() {
        // Every member responds.
        Some((first, address)) if missing.is_empty() => {
            format!(
                "{first} at {address}: this member is the first by name, and has not formed the cluster yet"
            )
        }
        _ => missing,
    }
}

/// Describes what to do about members that do not respond. The other reasons already include a remedy.
fn next_step(answers: &Answers) -> String {
    let silent: Vec<&str> = answers
        .iter()
        .filter_map(|(name, answer)| {
            matches!(answer, Err(CallError::Refused | CallError::Lost(_))).then_some(&**name)
        })
        .collect();
    if silent.is_empty() {
        return String::new();
    }
    let mut present = answers.values().flatten();
    let why = if present.any(|answer| answer.belongs_to.is_some()) {
        ""
    } else {
        ": the first start needs all members of --initial-cluster"
    };
    format!(". Start {}, or check the network{why}", silent.join(", "))
}

/// An additional hint for a rejection by a cluster of one, whose first start may have lacked `--initial-cluster`.
fn if_alone(formed: &FormedCluster) -> String {
    match &*formed.members {
        [(_, only)] => format!(
            ". If {0} was started alone by mistake, stop it, run `raftlookupd recover --set-aside` there, and start \
             it again",
            only.name
        ),
        _ => String::new(),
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

/// This member's membership, if the cluster was bootstrapped with this instance.
fn place_in(formed: &FormedCluster, me: &Hello) -> Option<OwnMembership> {
    let (id, _) = formed
        .members
        .iter()
        .find(|(_, node)| node.instance == me.instance)?;
    Some(OwnMembership {
        cluster: formed.cluster,
        id: *id,
        founding: None,
    })
}

/// The outcome of a request to join a cluster.
enum Admission {
    Joined(OwnMembership),
    /// Not admitted yet, for this reason.
    Refused(String),
    NoLeader,
}

async fn join(
    formed: &FormedCluster,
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
    match peers.ask(&leader.address, Join { node }, CHANGE).await {
        Ok(JoinAnswer { cluster, id }) => {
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
        Err(CallError::Declined(taken @ Declined::NameTaken { .. })) => {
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
fn found(me: &Hello, others: &[&HelloAnswer]) -> OwnMembership {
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

fn check_name(name: &str, me: &Hello, answer: &HelloAnswer) -> Result<()> {
    let found = &answer.me.name;
    if *found == *name {
        return Ok(());
    }
    let listed = me.initial.iter().find(|(listed, _)| listed == name);
    let address = listed.map_or("HOST:PORT", |(_, address)| address);
    Err(Error::Membership(format!(
        "--initial-cluster: the address of {name} leads to a member called {found}: if that is the right \
         member, write {found}={address}"
    )))
}

fn check_list(name: &str, me: &Hello, answer: &HelloAnswer) -> Result<()> {
    let (theirs, ours) = (&answer.me.initial, &me.initial);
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
fn has_port(node: &PeerNode) -> bool {
    !node.address.ends_with(":0")
}

/// Refuses a cluster whose recorded addresses differ from the local list. One wrong address must not make this member
/// join another cluster.
fn check_addresses(me: &Hello, formed: &FormedCluster) -> Result<()> {
    for (name, address) in me.initial.iter().filter(|(name, _)| *name != me.name) {
        let known = formed.members.iter().find(|(_, node)| node.name == *name);
        if let Some((_, node)) = known
            && node.address != *address
            && has_port(node)
        {
            return Err(Error::Membership(format!(
                "--initial-cluster: {name} is listed at {address}, but recorded at {} for the cluster that \
                 responds there: correct the list",
                node.address
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
