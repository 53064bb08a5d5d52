//! Finds a member that can take a backup.
//!
//! If a member rejects the token, the command fails. After any other failure, it tries the next endpoint.

use std::time::Duration;

use raftlookupd_raft::health::AlarmKind;
use tokio::time::timeout;

use crate::api::ClusterHealth;
use crate::cli::client::address::Address;
use crate::cli::client::credentials::TlsArgs;
use crate::cli::client::token::Token;
use crate::cli::client::{ClusterClient, combine_failures};
use crate::error::{CliError, FailureKind};
use crate::http_client::StreamingResponse;
use crate::text::escape::escape;

/// Timeout of the check that a member does not hang, if there are other endpoints to try.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

const NO_QUORUM_ADVICE: &str = "there is no leader with a quorum; --stale backs up the member's own state, which may \
                                miss recent changes";

/// Starts to download a backup from the first endpoint that can take one.
pub(super) async fn start_download(
    endpoints: &[Address],
    tls_args: &TlsArgs,
    token: Option<Token>,
    stale: bool,
) -> Result<StreamingResponse, CliError> {
    let mut failures = Vec::new();
    for endpoint in endpoints {
        let client = ClusterClient::new(vec![endpoint.clone()], tls_args, token.clone())?;
        if endpoints.len() > 1 && timeout(PING_TIMEOUT, client.ping()).await.is_err() {
            let reason = format!("{endpoint}: no response within {PING_TIMEOUT:?}");
            failures.push(CliError::new(FailureKind::Unreachable, reason));
            continue;
        }
        let source = Source {
            endpoint,
            client,
            stale,
        };
        match source.client.backup(stale).await {
            Err(error) if error.kind != FailureKind::AccessDenied => {
                failures.push(source.explain(error).await);
            }
            outcome => return outcome,
        }
    }
    Err(overall_failure(failures))
}

/// Lists the failures. The members that have responded determine the exit status.
fn overall_failure(mut failures: Vec<CliError>) -> CliError {
    use FailureKind::{NoQuorum, NoSpace, Other, RateLimited};
    // Every member without a quorum causes the same advice.
    failures.sort_by_key(|failure| failure.reason == NO_QUORUM_ADVICE);
    failures.dedup();
    let combined = combine_failures(&failures);
    let kind = [Other, RateLimited, NoSpace, NoQuorum]
        .into_iter()
        .find(|kind| failures.iter().any(|failure| failure.kind == *kind))
        .unwrap_or(combined.kind);
    combined.with_kind(kind)
}

/// One member that is asked for a backup.
struct Source<'a> {
    endpoint: &'a Address,
    client: ClusterClient,
    stale: bool,
}

impl Source<'_> {
    /// Quotes the member's alarm, if its disk is almost full. Also returns `None` if the token does not allow reads.
    async fn describe_low_disk(&self) -> Option<String> {
        let Source {
            endpoint, client, ..
        } = self;
        let status = client
            .status_of(endpoint)
            .await
            .ok()
            .filter(|status| status.read_only)?;
        let health: ClusterHealth = client.health_of(endpoint).await.ok()?;
        let alarm = health.alarms.iter().find(|alarm| {
            alarm.member == status.name && AlarmKind::decode(&alarm.kind) == AlarmKind::NoSpace
        })?;
        let problem = if self.stale || health.quorum {
            "cannot take a backup"
        } else {
            "cannot take a backup without a quorum, except with --stale"
        };
        Some(format!("{endpoint}: {problem}: {}", escape(&alarm.summary)))
    }

    /// Adds the cause or the remedy to the error of a request.
    async fn explain(&self, error: CliError) -> CliError {
        use FailureKind::{NoQuorum, NoSpace, Other};
        if matches!(error.kind, NoQuorum | NoSpace | Other)
            && let Some(reason) = self.describe_low_disk().await
        {
            return CliError::new(error.kind, reason);
        }
        match error.kind {
            NoQuorum if !self.stale => CliError::new(NoQuorum, NO_QUORUM_ADVICE),
            NoSpace | Other => error.context(self.endpoint),
            _ => error,
        }
    }
}
