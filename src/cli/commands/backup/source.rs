//! Starts to download a backup, and explains why members cannot take one.

use std::cell::Cell;

use raftlookupd_raft::health::AlarmKind;

use crate::api::ClusterHealth;
use crate::cli::client::ClusterClient;
use crate::cli::client::address::Address;
use crate::error::{CliError, FailureKind};
use crate::http_client::StreamingResponse;
use crate::text::escape::escape;

/// Starts to download a backup from the first endpoint that can take one.
pub(super) async fn start_download(
    client: &ClusterClient,
    stale: bool,
) -> Result<StreamingResponse, CliError> {
    use FailureKind::{AccessDenied, NoQuorum, NoSpace, Other};
    let would_stale_help = Cell::new(false);
    let explain = async |endpoint: &Address, error: CliError| {
        if matches!(error.kind, NoQuorum | NoSpace | Other)
            && let Some(reason) = describe_low_disk(client, endpoint, stale).await
        {
            CliError::new(error.kind, reason)
        } else if error.kind == NoQuorum && !stale {
            would_stale_help.set(true);
            CliError::new(NoQuorum, "there is no leader with a quorum")
        } else {
            error
        }
    };
    client.backup(stale, explain).await.map_err(|mut error| {
        if would_stale_help.get() && error.kind != AccessDenied {
            error.reason +=
                "\n--stale backs up a member's own state, which may miss recent changes";
        }
        error
    })
}

/// Quotes the member's alarm, if its disk is almost full. Also returns `None` if the token does not allow reads.
async fn describe_low_disk(
    client: &ClusterClient,
    endpoint: &Address,
    stale: bool,
) -> Option<String> {
    let status = client
        .status_of(endpoint)
        .await
        .ok()
        .filter(|status| status.read_only)?;
    let health: ClusterHealth = client.health_of(endpoint).await.ok()?;
    let alarm = health.alarms.iter().find(|alarm| {
        alarm.member == status.name && AlarmKind::decode(&alarm.kind) == AlarmKind::NoSpace
    })?;
    let problem = if stale || health.quorum {
        "cannot take a backup"
    } else {
        "cannot take a backup without a quorum, except with --stale"
    };
    Some(format!("{problem}: {}", escape(&alarm.summary)))
}
