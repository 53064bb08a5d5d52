//! Finds a member that can take a backup.
//!
//! A member writes a snapshot before it responds. On a full disk, members up to version 0.5.0 keep trying that for two
//! minutes, so a slow member is asked about its disk. The alarm alone does not rule a member out: its last snapshot may
//! be current, or the next one may still fit.
//!
//! | the member | what happens |
//! |---|---|
//! | rejects the token | the command fails |
//! | fails otherwise | next endpoint |
//! | is slow, and its disk is full | next endpoint |
//! | is slow, and its disk is almost full | next endpoint; if all fail, the command waits for this member |

use std::time::Duration;

use raftlookupd_raft::health::AlarmKind;
use tokio::time::{sleep, timeout};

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

/// Interval between checks of the disk of a member that has not responded yet.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot that fits into less space than this is complete before the first check of the disk.
const MIN_USEFUL_FREE_BYTES: u64 = 1 << 20;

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
    let mut postponed = Vec::new();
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
        tokio::select! {
            response = source.request() => match response {
                Err(error) if error.kind != FailureKind::AccessDenied => failures.push(source.explain(error).await),
                outcome => return outcome,
            },
            disk = source.wait_for_low_disk() => {
                if disk.free_bytes < MIN_USEFUL_FREE_BYTES {
                    failures.push(disk.error);
                } else {
                    postponed.push(source);
                }
            }
        }
    }
    for source in postponed {
        match source.request().await {
            Ok(stream) => return Ok(stream),
            Err(error) => failures.push(source.explain(error).await),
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

/// A disk that its member reports as almost full.
struct LowDisk {
    free_bytes: u64,
    /// Quotes the member's alarm.
    error: CliError,
}

impl Source<'_> {
    async fn request(&self) -> Result<StreamingResponse, CliError> {
        self.client.backup(self.stale).await
    }

    async fn wait_for_low_disk(&self) -> LowDisk {
        loop {
            sleep(DISK_CHECK_INTERVAL).await;
            if let Some(disk) = self.low_disk().await {
                return disk;
            }
        }
    }

    /// Also returns `None` if the token does not allow reads.
    async fn low_disk(&self) -> Option<LowDisk> {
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
        let (kind, problem) = if self.stale || health.quorum {
            (FailureKind::NoSpace, "cannot take a backup")
        } else {
            (
                FailureKind::NoQuorum,
                "cannot take a backup without a quorum, except with --stale",
            )
        };
        Some(LowDisk {
            free_bytes: status.disk_free_bytes,
            error: CliError::new(
                kind,
                format!("{endpoint}: {problem}: {}", escape(&alarm.summary)),
            ),
        })
    }

    /// Adds the cause or the remedy to the error of a request.
    async fn explain(&self, error: CliError) -> CliError {
        use FailureKind::{NoQuorum, NoSpace, Other};
        if matches!(error.kind, NoQuorum | NoSpace | Other)
            && let Some(disk) = self.low_disk().await
        {
            return disk.error.with_kind(error.kind);
        }
        match error.kind {
            NoQuorum if !self.stale => CliError::new(NoQuorum, NO_QUORUM_ADVICE),
            NoSpace | Other => error.context(self.endpoint),
            _ => error,
        }
    }
}
