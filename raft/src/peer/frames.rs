//! Sends and receives frames. A frame has a length, a request id, and the encoded request or response.
//!
//! A response has the id of its request. Responses arrive in the order of the requests, so if a caller abandons a
//! request, its response is simply skipped.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use raftlookupd_storage::encoding::{decode, encode_into};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};

/// Size of the length and the request id.
const HEADER_BYTES: usize = 8;

/// Enough for the messages of reads and for heartbeats, so that their buffers need not grow.
const INITIAL_FRAME_BYTES: usize = 128;

/// Limits the buffer that a connection keeps between two frames, however large they were.
const MAX_RETAINED_BUFFER_BYTES: usize = 16 * 1024;

/// One end of a connection after the handshake.
pub(crate) struct FramedStream<S> {
    stream: S,
    buffer: Vec<u8>,
    max_frame_bytes: usize,
}

impl<S: AsyncRead + AsyncWrite + Unpin> FramedStream<S> {
    /// Wraps a connection. Frames longer than `max_frame_bytes` are rejected.
    pub(crate) fn new(stream: S, max_frame_bytes: usize) -> Self {
        FramedStream {
            stream,
            buffer: Vec::with_capacity(1024),
            max_frame_bytes,
        }
    }

    /// Sends a frame. If this fails, or its future is dropped early, the connection is broken.
    pub(crate) async fn send(&mut self, frame: &[u8]) -> io::Result<()> {
        self.stream.write_all(frame).await?;
        self.stream.flush().await
    }

    /// Receives the next frame. Cancel safe. After an error, the connection is broken.
    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<(u32, T)> {
        loop {
            if let Some((request_id, end)) = self.first_frame()? {
                let body = self.buffer.get(HEADER_BYTES..end).unwrap_or_default();
                let value = decode("a peer message", body).map_err(io::Error::other);
                self.consume(end);
                return Ok((request_id, value?));
            }
            self.fill_buffer().await?;
        }
    }

    /// Receives the response to the last outstanding request, which has this id, and skips the responses before it.
    /// Cancel safe; `outstanding` is kept up to date.
    pub(crate) async fn receive_response<T: DeserializeOwned>(
        &mut self,
        expected_id: u32,
        outstanding: &mut u32,
    ) -> io::Result<T> {
        loop {
            self.skip_buffered(outstanding, 1)?;
            if *outstanding == 1 && self.first_frame()?.is_some() {
                let (request_id, value) = self.receive().await?;
                *outstanding = 0;
                return if request_id == expected_id {
                    Ok(value)
                } else {
                    Err(io::ErrorKind::InvalidData.into())
                };
            }
            self.fill_buffer().await?;
        }
    }

    /// Skips responses that have already arrived, until only `remaining` are outstanding.
    fn skip_buffered(&mut self, outstanding: &mut u32, remaining: u32) -> io::Result<()> {
        while *outstanding > remaining
            && let Some((_, end)) = self.first_frame()?
        {
            self.consume(end);
            *outstanding -= 1;
        }
        Ok(())
    }

    /// Reads what has already arrived, without waiting, and skips the responses in it. Returns
    /// whether the connection is open and nothing unexpected arrived.
    pub(crate) fn is_open(&mut self, outstanding: &mut u32) -> bool {
        loop {
            if self.skip_buffered(outstanding, 0).is_err()
                || (*outstanding == 0 && !self.buffer.is_empty())
            {
                return false;
            }
            let mut chunk = [MaybeUninit::uninit(); 1024];
            let mut buffer = ReadBuf::uninit(&mut chunk);
            let mut context = Context::from_waker(Waker::noop());
            match Pin::new(&mut self.stream).poll_read(&mut context, &mut buffer) {
                Poll::Pending => return true,
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    self.buffer.extend_from_slice(buffer.filled());
                }
                Poll::Ready(_) => return false,
            }
        }
    }

    /// Waits until the other end closes the connection, and buffers what it sends meanwhile. Cancel safe.
    pub(crate) async fn wait_for_close(&mut self) -> io::Error {
        while self.buffer.len() < MAX_RETAINED_BUFFER_BYTES {
            if let Err(error) = self.fill_buffer().await {
                return error;
            }
        }
        // The rest is read when it is needed.
        std::future::pending().await
    }

    /// The request id and the end offset of the first frame, if it has arrived completely.
    fn first_frame(&self) -> io::Result<Option<(u32, usize)>> {
        let Some((&[l0, l1, l2, l3, n0, n1, n2, n3], _)) = self.buffer.split_first_chunk() else {
            return Ok(None);
        };
        let length = usize::try_from(u32::from_be_bytes([l0, l1, l2, l3])).unwrap_or(usize::MAX);
        if length > self.max_frame_bytes {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let end = HEADER_BYTES + length;
        let request_id = u32::from_be_bytes([n0, n1, n2, n3]);
        Ok((self.buffer.len() >= end).then_some((request_id, end)))
    }

    fn consume(&mut self, end: usize) {
        self.buffer.drain(..end);
        self.buffer.shrink_to(MAX_RETAINED_BUFFER_BYTES);
    }

    /// Waits for more bytes. Memory grows with the bytes received, not with the announced length.
    async fn fill_buffer(&mut self) -> io::Result<()> {
        match self.stream.read_buf(&mut self.buffer).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }
}

/// Encodes a value as a frame. The request id is set later.
pub(crate) fn encode_frame<T: Serialize>(value: &T, max_frame_bytes: usize) -> io::Result<Vec<u8>> {
    let mut frame = Vec::with_capacity(INITIAL_FRAME_BYTES);
    frame.extend_from_slice(&[0; HEADER_BYTES]);
    encode_into(&mut frame, "a peer message", value).map_err(io::Error::other)?;
    let length = frame.len().saturating_sub(HEADER_BYTES);
    if length > max_frame_bytes {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let length = u32::try_from(length).map_err(io::Error::other)?;
    if let Some(bytes) = frame.first_chunk_mut() {
        *bytes = length.to_be_bytes();
    }
    Ok(frame)
}

pub(crate) fn set_request_id(frame: &mut [u8], request_id: u32) {
    if let Some(bytes) = frame.get_mut(4..HEADER_BYTES) {
        bytes.copy_from_slice(&request_id.to_be_bytes());
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;
    use crate::tests::fixtures::is_pending;

    const MAX_FRAME_BYTES: usize = 1000;

    fn pair() -> (FramedStream<DuplexStream>, DuplexStream) {
        let (ours, theirs) = duplex(64 * 1024);
        (FramedStream::new(ours, MAX_FRAME_BYTES), theirs)
    }

    fn frame(request_id: u32, text: &str) -> Vec<u8> {
        let mut frame = encode_frame(&text, MAX_FRAME_BYTES).unwrap();
        set_request_id(&mut frame, request_id);
        frame
    }

    #[tokio::test]
    async fn frames_arrive_in_pieces_and_together() {
        let (mut frames, mut peer) = pair();
        let bytes = [frame(1, "one"), frame(2, "two"), frame(3, "three")].concat();
        let (first, rest) = bytes.split_at(9);
        peer.write_all(first).await.unwrap();
        assert!(is_pending(frames.receive::<String>()));
        peer.write_all(rest).await.unwrap();
        for expected in [(1, "one"), (2, "two"), (3, "three")] {
            let (request_id, text) = frames.receive::<String>().await.unwrap();
            assert_eq!((request_id, text.as_str()), expected);
        }
    }

    #[tokio::test]
    async fn an_invalid_frame_ends_the_connection() {
        let too_long = [0, 0, 3, 233, 0, 0, 0, 0];
        for (bytes, expected) in [
            (&too_long[..], io::ErrorKind::InvalidData),
            (&[0, 0, 0, 2, 0, 0, 0, 0, 9, 9], io::ErrorKind::Other),
            (&[0, 0, 0, 2, 0, 0, 0, 0, 9], io::ErrorKind::UnexpectedEof),
        ] {
            let (mut frames, mut peer) = pair();
            peer.write_all(bytes).await.unwrap();
            drop(peer);
            let error = frames.receive::<String>().await.unwrap_err();
            assert_eq!(error.kind(), expected, "{bytes:?}");
        }
        assert!(encode_frame(&"x".repeat(MAX_FRAME_BYTES), MAX_FRAME_BYTES).is_err());
    }

    #[tokio::test]
    async fn abandoned_responses_are_skipped() {
        let (mut frames, mut peer) = pair();
        let mut outstanding = 3;
        peer.write_all(&frame(4, "first")).await.unwrap();
        assert!(is_pending(
            frames.receive_response::<String>(6, &mut outstanding)
        ));
        assert_eq!(outstanding, 2);
        let rest = [frame(5, "second"), frame(6, "third")].concat();
        peer.write_all(&rest).await.unwrap();
        let third: String = frames.receive_response(6, &mut outstanding).await.unwrap();
        assert_eq!((third.as_str(), outstanding), ("third", 0));
        peer.write_all(&frame(8, "not due")).await.unwrap();
        outstanding = 1;
        let error = frames.receive_response::<String>(7, &mut outstanding).await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[tokio::test]
    async fn an_unexpected_response_ends_a_connection() {
        let (mut frames, mut peer) = pair();
        let mut outstanding = 2;
        assert!(frames.is_open(&mut outstanding));
        peer.write_all(&frame(0, "due")).await.unwrap();
        assert!(frames.is_open(&mut outstanding));
        assert_eq!(outstanding, 1);
        peer.write_all(&frame(1, "due")).await.unwrap();
        assert!(frames.is_open(&mut outstanding));
        assert_eq!(outstanding, 0);
        peer.write_all(b"x").await.unwrap();
        assert!(!frames.is_open(&mut outstanding));
        let (mut frames, peer) = pair();
        drop(peer);
        assert!(!frames.is_open(&mut outstanding));
    }

    #[tokio::test]
    async fn bytes_that_arrive_early_are_bounded() {
        let (mut frames, mut peer) = pair();
        peer.write_all(&frame(1, "next")).await.unwrap();
        assert!(is_pending(frames.wait_for_close()));
        assert_eq!(frames.receive::<String>().await.unwrap().1, "next");
        peer.write_all(&[7; 60 * 1024]).await.unwrap();
        assert!(is_pending(frames.wait_for_close()));
        assert!(frames.buffer.len() < 2 * MAX_RETAINED_BUFFER_BYTES + 1024);
        let (mut frames, peer) = pair();
        drop(peer);
        assert_eq!(
            frames.wait_for_close().await.kind(),
            io::ErrorKind::UnexpectedEof
        );
    }
}
