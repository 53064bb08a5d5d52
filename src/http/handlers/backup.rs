//! Serves GET /cluster/backup: the whole registry, streamed from a file at the client's pace.

use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::task::{self, Poll, ready};
use std::time::Instant;

use axum::body::Bytes;
use axum::extract::State;
use hyper::body::{Body, Frame, SizeHint};
use raftlookupd_raft::offline::backup::ReadyBackup;
use raftlookupd_raft::{AsyncFile, Error, READ_BARRIER_TIMEOUT};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::read::Consistency;
use crate::http::response::{ApiResponse, StaleReason};
use crate::http::{AppState, SharedState};
use crate::metrics::ReadKind;
use crate::nsqd::owner::ReceiptScope;
use crate::version;

/// GET /cluster/backup[?consistency=stale]. Without a quorum, a backup may miss acknowledged
/// changes, so the client must request a stale one explicitly.
pub(in crate::http) async fn backup(
    State(state): State<SharedState>,
    requester: Requester,
    consistency: Consistency,
) -> Result<ApiResponse, HttpError> {
    let response = take_backup(&state, &requester, consistency).await;
    requester.log("backup", &response);
    response
}

async fn take_backup(
    state: &AppState,
    requester: &Requester,
    consistency: Consistency,
) -> Result<ApiResponse, HttpError> {
    let permit = state
        .backup_permits
        .clone()
        .try_acquire_owned()
        .map_err(|_| HttpError::Busy)?;
    let node = state.node().await?;
    let stale = consistency == Consistency::Stale;
    let kind = if stale {
        ReadKind::Stale
    } else {
        let earlier_commands = state
            .owner
            .wait_for_earlier_commands(ReceiptScope::All, Instant::now() + READ_BARRIER_TIMEOUT);
        match node.barrier(READ_BARRIER_TIMEOUT).await {
            // A member that stores no entries falls behind, although its cluster has a quorum.
            Err(_) if !node.accepts_removals() => return Err(Error::DiskFull.into()),
            confirmed => confirmed?,
        };
        earlier_commands.await;
        ReadKind::Linearizable
    };
    state.metrics.http.record_read(kind);
    let staleness = stale.then(|| node.staleness());
    let backup = node
        .backup(version::RAFTLOOKUPD_VERSION, stale)
        .await
        .inspect_err(|error| tracing::warn!(%error, "a backup could not be taken"))?;
    let (index, bytes) = (backup.origin.index, backup.total_bytes());
    tracing::info!(index, bytes, stale, "sending a backup over HTTP");
    requester.record(&node, "backup");
    let response = ApiResponse::backup(axum::body::Body::new(BackupBody::new(backup, permit)));
    Ok(match staleness {
        Some(staleness) => response.mark_stale(StaleReason::Requested, staleness),
        None => response,
    })
}

/// Bytes read and sent at once.
const CHUNK_BYTES: usize = 64 << 10;

/// A backup that is being sent. Its file may be deleted in the meantime.
#[derive(Debug)]
struct BackupBody {
    /// `None` once it is sent.
    header: Option<Bytes>,
    snapshot: AsyncFile,
    /// Bytes of the snapshot that are not sent yet.
    remaining_bytes: u64,
    chunk: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl BackupBody {
    fn new(backup: ReadyBackup, permit: OwnedSemaphorePermit) -> BackupBody {
        BackupBody {
            header: Some(backup.header.into()),
            snapshot: AsyncFile::new(backup.snapshot),
            remaining_bytes: backup.snapshot_bytes,
            chunk: vec![0; CHUNK_BYTES],
            _permit: permit,
        }
    }
}

impl Body for BackupBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let body = &mut *self;
        if let Some(header) = body.header.take() {
            return Poll::Ready(Some(Ok(Frame::data(header))));
        }
        if body.remaining_bytes == 0 {
            return Poll::Ready(None);
        }
        let length = body.remaining_bytes.min(CHUNK_BYTES as u64) as usize;
        let mut chunk = ReadBuf::new(&mut body.chunk[..length]);
        ready!(pin!(&mut body.snapshot).poll_read(cx, &mut chunk))?;
        let read = Bytes::copy_from_slice(chunk.filled());
        if read.is_empty() {
            // The connection is closed, so the client sees that the backup is incomplete.
            return Poll::Ready(Some(Err(ErrorKind::UnexpectedEof.into())));
        }
        body.remaining_bytes -= read.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(read))))
    }

    fn is_end_stream(&self) -> bool {
        self.header.is_none() && self.remaining_bytes == 0
    }

    fn size_hint(&self) -> SizeHint {
        let header = self.header.as_ref().map_or(0, Bytes::len);
        SizeHint::with_exact(self.remaining_bytes + header as u64)
    }
}
