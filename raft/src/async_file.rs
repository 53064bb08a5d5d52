//! Wraps tokio's file, so that closing it does not block a worker either.
//!
//! tokio reads and writes on blocking threads, but closes a file on the thread that drops it. A snapshot can be deleted
//! while it is being sent or received, and closing it then waits until the disk has freed all its blocks.

use std::io::{Error, Result, SeekFrom};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;

/// A file that is read, written and closed on blocking threads.
#[derive(Debug)]
pub struct AsyncFile {
    /// `None` only while this is dropped.
    file: Option<File>,
}

impl AsyncFile {
    /// Takes over an open file.
    pub fn new(file: std::fs::File) -> AsyncFile {
        AsyncFile {
            file: Some(File::from_std(file)),
        }
    }

    /// Waits for the operation in progress, and returns the file.
    pub(crate) async fn into_std(mut self) -> Result<std::fs::File> {
        Ok(self.file.take().ok_or_else(closed)?.into_std().await)
    }

    pub(crate) async fn size(&self) -> Result<u64> {
        Ok(self
            .file
            .as_ref()
            .ok_or_else(closed)?
            .metadata()
            .await?
            .len())
    }

    fn inner(self: Pin<&mut Self>) -> Result<Pin<&mut File>> {
        self.get_mut()
            .file
            .as_mut()
            .map(Pin::new)
            .ok_or_else(closed)
    }
}

fn closed() -> Error {
    Error::other("the file is closed")
}

impl Drop for AsyncFile {
    fn drop(&mut self) {
        if let (Some(file), Ok(runtime)) = (self.file.take(), Handle::try_current()) {
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

impl AsyncRead for AsyncFile {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        self.inner()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for AsyncFile {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.inner()?.poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.inner()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.inner()?.poll_shutdown(cx)
    }
}

impl AsyncSeek for AsyncFile {
    fn start_seek(self: Pin<&mut Self>, position: SeekFrom) -> Result<()> {
        self.inner()?.start_seek(position)
    }

    fn poll_complete(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<u64>> {
        self.inner()?.poll_complete(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn a_file_is_closed_on_a_blocking_thread() {
        let runtime = Builder::new_current_thread()
            .max_blocking_threads(1)
            .build()
            .unwrap();
        let _context = runtime.enter();
        let (release, released) = mpsc::channel::<()>();
        runtime.spawn_blocking(move || released.recv());

        // The lock lasts for as long as the file is open.
        let other = tempfile::NamedTempFile::new().unwrap();
        let file = other.reopen().unwrap();
        file.lock().unwrap();
        drop(AsyncFile::new(file));
        other.as_file().try_lock().unwrap_err();

        drop(release);
        runtime.block_on(runtime.spawn_blocking(|| ())).unwrap();
        other.as_file().try_lock().unwrap();
    }
}
