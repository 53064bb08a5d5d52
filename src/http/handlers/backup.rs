//! Serves GET /cluster/backup: the whole registry, streamed from a file at the client's pace.

use std::io::ErrorKind;
use std::pin::{Pin, pin};
use std::task::{self, Poll, ready};

use axum::body::Bytes;
use axum::extract::State;
use hyper::body::{Body, Frame, SizeHint};
use raftlookupd_raft::backup::ReadyBackup;
use tokio::fs::File;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::OwnedSemaphorePermit;

use crate::http::answer::{Answer, StaleReason};
use crate::http::audit::Requester;
use crate::http::error::HttpError;
use crate::http::read::{BARRIER, Consistency};
use crate::http::{Context, Shared};
use crate::metrics::Read;
use crate::version;

/// GET /cluster/backup[?consistency=stale]. Without a quorum, a backup may miss acknowledged
/// changes, so the client must request a stale one explicitly.
pub(in crate::http) async fn backup(
    State(context): State<Shared>,
    requester: Requester,
    consistency: Consistency,
) -> Result<Answer, HttpError> {
    let answer = take(&context, &requester, consistency).await;
    requester.log("backup", &answer);
    answer
}

async fn take(
    context: &Context,
    requester: &Requester,
    consistency: Consistency,
) -> Result<Answer, HttpError> {
    let permit = context
        .backups
        .clone()
        .try_acquire_owned()
        .map_err(|_| HttpError::Busy)?;
    let registry = context.registry().await?;
    let stale = consistency == Consistency::Stale;
    if !stale {
        registry.barrier(BARRIER).await?;
    }
    context.metrics.read(if stale {
        Read::Stale
    } else {
        Read::Linearizable
    });
    let staleness = stale.then(|| registry.staleness());
    let taken = registry
        .backup(version::RAFTLOOKUPD, stale)
        .await
        .inspect_err(|error| tracing::warn!(%error, "a backup could not be taken"))?;
    let (index, bytes) = (taken.origin.index, taken.bytes());
    tracing::info!(index, bytes, stale, "sending a backup over HTTP");
    requester.record(&registry, "backup");
    let answer = Answer::backup(axum::body::Body::new(BackupBody::new(taken, permit)));
    Ok(match staleness {
        Some(staleness) => answer.stale(StaleReason::Requested, staleness),
        None => answer,
    })
}

/// Bytes read and sent at once.
const CHUNK: usize = 64 << 10;

/// A backup that is being sent. Its file may be deleted in the meantime.
#[derive(Debug)]
struct BackupBody {
    /// `None` once it is sent.
    header: Option<Bytes>,
    snapshot: File,
    /// Bytes of the snapshot that are not sent yet.
    left: u64,
    chunk: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl BackupBody {
    fn new(taken: ReadyBackup, permit: OwnedSemaphorePermit) -> BackupBody {
        BackupBody {
            header: Some(taken.header.into()),
            snapshot: File::from_std(taken.snapshot),
            left: taken.snapshot_bytes,
            chunk: vec![0; CHUNK],
            _permit: permit,
        }
    }
}

impl Body for BackupBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let body = &mut *self;
        if let Some(header) = body.header.take() {
            return Poll::Ready(Some(Ok(Frame::data(header))));
        }
        if body.left == 0 {
            return Poll::Ready(None);
        }
        let most = body.left.min(CHUNK as u64) as usize;
        let mut chunk = ReadBuf::new(&mut body.chunk[..most]);
        ready!(pin!(&mut body.snapshot).poll_read(context, &mut chunk))?;
        let read = Bytes::copy_from_slice(chunk.filled());
        if read.is_empty() {
            // The connection is closed, so the client sees that the backup is incomplete.
            return Poll::Ready(Some(Err(ErrorKind::UnexpectedEof.into())));
        }
        body.left -= read.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(read))))
    }

    fn is_end_stream(&self) -> bool {
        self.header.is_none() && self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        let header = self.header.as_ref().map_or(0, Bytes::len);
        SizeHint::with_exact(self.left + header as u64)
    }
}
