//! Shows and changes the membership: /cluster/members, add, remove, move, transfer-leader.

use std::collections::BTreeMap;

use axum::extract::State;
use raftlookupd_raft::health::Role;
use raftlookupd_raft::member_choice::find_member_id;
use raftlookupd_raft::{
    AffectedMember, MEMBERSHIP_REQUEST_TIMEOUT, MembershipChange, NodeHandle, ReplicationProgress,
};

use crate::api::{ChangedMember, Member, Members};
use crate::config::parse_member_name;
use crate::config::security::flags_in_use;
use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::query::QueryParams;
use crate::http::response::ApiResponse;
use crate::http::{AppState, SharedState};
use crate::net::address::check_host_port;
use crate::net::http_addresses::find_http_address;

/// The same limit as in the handshake between members.
const MAX_MEMBER_NAME_LEN: usize = 255;

/// The longest possible host name, and a port.
const MAX_ADDRESS_LEN: usize = 262;

/// GET /cluster/members. Works without a quorum, from this member's state.
pub(in crate::http) async fn members(
    State(state): State<SharedState>,
) -> Result<ApiResponse, HttpError> {
    let node = state.node().await?;
    let progress: BTreeMap<u64, ReplicationProgress> = node
        .progress()
        .await
        .unwrap_or_default()
        .iter()
        .map(|peer| (peer.id, *peer))
        .collect();
    let progress_of = |id| progress.get(&id);
    let status = node.status();
    if status.members.is_empty() {
        // This member has just joined, and learns the membership from the log.
        return Err(HttpError::Loading(None));
    }
    let values = node.values_by_member();
    let members = status.members.into_iter().map(|member| Member {
        id: member.id,
        role: Role::from_flags(member.has_joined, member.is_voter),
        leader: status.leader == Some(member.id),
        lag: progress_of(member.id).and_then(|peer| peer.lag),
        heard_ms: progress_of(member.id)
            .and_then(|peer| peer.since_last_ack)
            .map(|heard| heard.as_millis() as u64),
        version: member.version,
        feature_level: member.feature_level,
        name: member.name,
        peer_address: member.peer_address,
        tcp_address: member.tcp_address,
        http_address: find_http_address(&values, member.id),
    });
    ApiResponse::json(&Members {
        leader: status.leader,
        feature_level: status.feature_level,
        members: members.collect(),
        security_flags: flags_in_use(&values),
    })
}

/// The change that a request asks for.
pub(in crate::http) type RequestedChange = Result<MembershipChange, HttpError>;

/// POST /cluster/add?name=NAME&address=HOST:PORT.
pub(in crate::http) fn add(query: &QueryParams) -> RequestedChange {
    let name = query.require("name")?;
    let address = require_address(query)?;
    if parse_member_name(&name).is_err() || name.len() > MAX_MEMBER_NAME_LEN {
        return Err(HttpError::InvalidArg("name"));
    }
    Ok(MembershipChange::Add { name, address })
}

/// POST /cluster/remove?name=NAME_OR_ID[&force=true].
pub(in crate::http) fn remove(query: &QueryParams) -> RequestedChange {
    let member = query.require("name")?;
    let force = query.switch("force")?;
    Ok(MembershipChange::Remove { member, force })
}

/// POST /cluster/move?name=NAME_OR_ID&address=HOST:PORT.
pub(in crate::http) fn move_member(query: &QueryParams) -> RequestedChange {
    let member = query.require("name")?;
    let address = require_address(query)?;
    Ok(MembershipChange::Move { member, address })
}

/// POST /cluster/transfer-leader[?to=NAME_OR_ID].
pub(in crate::http) fn transfer_leader(query: &QueryParams) -> RequestedChange {
    let to = query.get("to").map(String::from);
    Ok(MembershipChange::TransferLeader { to })
}

fn require_address(query: &QueryParams) -> Result<String, HttpError> {
    let address = query.require("address")?;
    if check_host_port(&address).is_err() || address.len() > MAX_ADDRESS_LEN {
        return Err(HttpError::InvalidArg("address"));
    }
    Ok(address)
}

/// Makes a membership change, and logs the result.
pub(in crate::http) async fn change_membership(
    state: &AppState,
    requester: &Requester,
    change: MembershipChange,
) -> Result<ApiResponse, HttpError> {
    let command = format!("cluster {change}");
    let changed: Result<AffectedMember, HttpError> = async {
        let node = state.node().await?;
        let removes_itself = removes_this_member(&change, &node);
        if removes_itself {
            requester.record_before(&node, &command).await;
        }
        let changed = node
            .change_membership(change, MEMBERSHIP_REQUEST_TIMEOUT)
            .await?;
        if !removes_itself {
            requester.record(&node, &command);
        }
        Ok(changed)
    }
    .await;
    requester.log(command, &changed);
    let AffectedMember { id, name } = changed?;
    ApiResponse::json(&ChangedMember { id, name })
}

/// Whether the change removes this member, which can then no longer write to the registry.
fn removes_this_member(change: &MembershipChange, node: &NodeHandle) -> bool {
    let MembershipChange::Remove { member, .. } = change else {
        return false;
    };
    let own = node.status();
    let members = Vec::from_iter(
        own.members
            .iter()
            .map(|member| (member.id, member.name.as_str())),
    );
    find_member_id(&members, member) == Ok(Some(own.id))
}
