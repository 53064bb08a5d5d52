//! Serves information about the member itself: /ping, /info, /openapi.json and /cluster/status.

use axum::body::Bytes;
use axum::extract::State;
use raftlookupd_raft::storage::registry::db::StrandedGroup;
use raftlookupd_raft::{MemberStatus, Status};

use crate::api::{ClusterStatus, Info, NsqdGroup, StatusMember, StrandedNsqds};
use crate::http::SharedState;
use crate::http::error::HttpError;
use crate::http::response::ApiResponse;
use crate::metrics::SessionEvent;
use crate::net::address::join_host_port;
use crate::nsqd::visits::repair::warnings::repair_warnings;
use crate::version;

/// GET /ping.
pub(in crate::http) async fn ping() -> ApiResponse {
    ApiResponse::text("OK")
}

/// GET /info: nsqlookupd's only field.
pub(in crate::http) async fn info() -> Result<ApiResponse, HttpError> {
    ApiResponse::json(&Info {
        version: version::NSQLOOKUPD_VERSION.into(),
    })
}

/// GET /openapi.json: the description of the HTTP interface.
pub(in crate::http) async fn openapi() -> ApiResponse {
    ApiResponse::from_json_body(vec![Bytes::from_static(include_bytes!("../openapi.json"))].into())
}

/// GET /cluster/status.
pub(in crate::http) async fn cluster_status(
    State(state): State<SharedState>,
) -> Result<ApiResponse, HttpError> {
    let node = state.node().await?;
    let context = state.query_context(node.now());
    let stranded = node.stranded_nsqds(context).await;
    let status: Status = node.status();
    let totals = node.read(|db| db.totals());
    let initial = status
        .initial_cluster
        .iter()
        .map(|(name, address)| format!("{name}={address}"));
    ApiResponse::json(&ClusterStatus {
        version: version::RAFTLOOKUPD_VERSION.into(),
        commit: version::COMMIT.into(),
        cluster_id: status.cluster_id,
        id: status.id,
        name: status.name,
        http_address: state.announced_address.clone(),
        tcp_listen_address: state.tcp_listen_address.clone(),
        initial_cluster: initial.collect(),
        leader: status.leader,
        term: status.term,
        last_log_index: status.last_log_index,
        applied_index: status.applied_index,
        snapshot_index: status.snapshot_index,
        purged_index: status.purged_index,
        log_bytes: status.log_bytes,
        read_only: status.read_only,
        disk_free_bytes: status.disk_free_bytes,
        registry_rebuilt: status.registry_rebuilt,
        scrubbed_at: status.scrub_counts.last_finished_at,
        damage_found: status.scrub_counts.total_damage(),
        state_hash: status.state_hash,
        pending_events: status.pending_events,
        pending_registrations: state.owner.counts().pending,
        repairs: state.visits.as_ref().map(|visits| visits.status()),
        repair_warnings: repair_warnings(&node.values_by_running_member()),
        refused_connections: state.tcp_limiter.count_refused()
            + state.http_limiter.count_refused()
            + state
                .metrics
                .count_session_events(SessionEvent::ProtocolError),
        stranded_nsqds: StrandedNsqds {
            listed: stranded.listed.into(),
            hidden: stranded.hidden.into(),
            timeout_ms: context.away_timeout_ms,
        },
        adopted_nsqds: stranded.adopted.into(),
        committed_events: status.committed_events,
        staleness_ms: node.staleness().as_millis() as u64,
        topics: totals.topics,
        channels: totals.channels,
        producers: totals.producers,
        attachments: totals.attachments,
        claims: totals.claims,
        feature_level: status.feature_level,
        members: status.members.into_iter().map(StatusMember::from).collect(),
    })
}

impl From<MemberStatus> for StatusMember {
    fn from(member: MemberStatus) -> Self {
        StatusMember {
            id: member.id,
            name: member.name,
            peer_address: member.peer_address,
            voter: member.is_voter,
            joined: member.has_joined,
            version: member.version,
            feature_level: member.feature_level,
            last_contact_ms: member.last_contact.map(|ago| ago.as_millis() as u64),
        }
    }
}

impl From<StrandedGroup> for NsqdGroup {
    fn from(group: StrandedGroup) -> Self {
        NsqdGroup {
            count: group.count,
            examples: group
                .examples
                .iter()
                .map(|id| join_host_port(&id.broadcast_address, id.tcp_port))
                .collect(),
        }
    }
}
