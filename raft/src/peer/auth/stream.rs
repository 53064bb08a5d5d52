//! Splits a byte stream into records, and passes each on only after its tag is verified.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};

use super::{RecordAuthenticator, TOKEN_BYTES};

/// Limits the content of a record, and with it the memory of a connection.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// Size of a record's length field.
const RECORD_HEADER_BYTES: usize = 2;

/// A shorter record takes one system call, instead of one for its length, one for the rest, and one that finds nothing.
const READ_BUFFER_BYTES: usize = 1024;

/// A byte stream between two authenticated ends.
pub(crate) struct AuthenticatedStream<S> {
    stream: BufReader<S>,
    authenticator: RecordAuthenticator,
    /// Received bytes of the next record.
    partial_record: Vec<u8>,
    /// The verified record.
    verified_record: Vec<u8>,
    /// How much of it was read.
    read_offset: usize,
    /// The record that is being sent.
    outgoing_record: Vec<u8>,
    /// How much of it was written.
    write_offset: usize,
}

impl<S: AsyncRead> AuthenticatedStream<S> {
    pub(crate) fn new(stream: S, authenticator: RecordAuthenticator) -> Self {
        AuthenticatedStream {
            stream: BufReader::with_capacity(READ_BUFFER_BYTES, stream),
            authenticator,
            partial_record: Vec::new(),
            verified_record: Vec::new(),
            read_offset: 0,
            outgoing_record: Vec::new(),
            write_offset: 0,
        }
    }

    /// The number of bytes that are missing from the next record; 0 if it is complete.
    fn missing_bytes(&self) -> io::Result<usize> {
        let Some((&[high, low], rest)) = self.partial_record.split_first_chunk() else {
            return Ok(RECORD_HEADER_BYTES - self.partial_record.len());
        };
        let length = usize::from(u16::from_be_bytes([high, low]));
        if length > MAX_RECORD_BYTES {
            return Err(forged_record_error());
        }
        Ok((length + TOKEN_BYTES).saturating_sub(rest.len()))
    }

    /// Verifies the complete record in `partial_record`, and makes it readable.
    fn verify_record(&mut self) -> io::Result<()> {
        let end = self.partial_record.len().saturating_sub(TOKEN_BYTES);
        let (record, tag) = self.partial_record.split_at(end);
        if !self.authenticator.verify_next(record, tag) {
            return Err(forged_record_error());
        }
        self.partial_record.truncate(end);
        std::mem::swap(&mut self.partial_record, &mut self.verified_record);
        self.partial_record.clear();
        self.read_offset = RECORD_HEADER_BYTES;
        Ok(())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AuthenticatedStream<S> {
    /// Writes the rest of the current record.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self.outgoing_record.get(self.write_offset..)
            && !rest.is_empty()
        {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.write_offset += count,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthenticatedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.read_offset >= this.verified_record.len() {
            let missing = this.missing_bytes()?;
            if missing == 0 {
                this.verify_record()?;
                continue;
            }
            let filled = this.partial_record.len();
            this.partial_record.resize(filled + missing, 0);
            let mut chunk = ReadBuf::new(this.partial_record.get_mut(filled..).unwrap_or_default());
            let polled = Pin::new(&mut this.stream).poll_read(context, &mut chunk);
            let count = chunk.filled().len();
            this.partial_record.truncate(filled + count);
            ready!(polled)?;
            match count {
                0 if filled == 0 => return Poll::Ready(Ok(())),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                _ => {}
            }
        }
        let unread = this
            .verified_record
            .get(this.read_offset..)
            .unwrap_or_default();
        let count = unread.len().min(buffer.remaining());
        buffer.put_slice(unread.get(..count).unwrap_or_default());
        this.read_offset += count;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for AuthenticatedStream<S> {
    /// Accepts one record at a time. The last one is only sent completely by a flush.
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        ready!(this.poll_send(context))?;
        let content = bytes.get(..MAX_RECORD_BYTES).unwrap_or(bytes);
        if content.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let length = u16::try_from(content.len()).map_err(io::Error::other)?;
        this.outgoing_record.clear();
        this.outgoing_record
            .extend_from_slice(&length.to_be_bytes());
        this.outgoing_record.extend_from_slice(content);
        let tag = this.authenticator.sign_next(&this.outgoing_record);
        this.outgoing_record.extend_from_slice(&tag);
        this.write_offset = 0;
        // Begins to send. What remains is sent before the next record, or by the flush.
        if let Poll::Ready(Err(error)) = this.poll_send(context) {
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(content.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

fn forged_record_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "a message was modified in transit, or does not come from the member",
    )
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::peer::auth::{ClusterSecret, Side};

    type End = AuthenticatedStream<DuplexStream>;

    fn end(stream: DuplexStream, side: Side) -> End {
        let secret = ClusterSecret::parse(&"s".repeat(64)).unwrap();
        let session = secret.client_session(&[1; TOKEN_BYTES], &[2; TOKEN_BYTES]);
        AuthenticatedStream::new(stream, session.into_authenticator(side))
    }

    fn pair(buffer: usize) -> (End, End) {
        let (client, server) = duplex(buffer);
        (end(client, Side::Client), end(server, Side::Server))
    }

    /// A server that receives these bytes, and then the end of the connection.
    async fn server_receiving(bytes: &[u8]) -> End {
        let (mut wire, server) = duplex(1000);
        wire.write_all(bytes).await.unwrap();
        end(server, Side::Server)
    }

    #[tokio::test]
    async fn messages_of_any_size_arrive_through_buffers_of_any_size() {
        for buffer in [1, 7, 1000, 1 << 20] {
            let (mut client, mut server) = pair(buffer);
            let lengths = [
                1,
                100,
                MAX_RECORD_BYTES - 1,
                MAX_RECORD_BYTES,
                MAX_RECORD_BYTES + 1,
                3 * MAX_RECORD_BYTES,
            ];
            for length in lengths
                .into_iter()
                .filter(|length| length / buffer < 10_000)
            {
                let sent: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
                let mut received = vec![0; length];
                let sending = async {
                    client.write_all(&sent).await.unwrap();
                    client.flush().await.unwrap();
                };
                let (read, ()) = tokio::join!(server.read_exact(&mut received), sending);
                read.unwrap();
                assert!(sent == received, "{length} bytes through {buffer}");
            }
        }
    }

    #[tokio::test]
    async fn a_record_after_a_dropped_one_is_refused_at_every_read() {
        let (mut client, mut server) = pair(1000);
        client.authenticator.sign_next(b"dropped");
        client.write_all(b"vote").await.unwrap();
        client.flush().await.unwrap();
        for _ in 0..3 {
            let error = server.read_u8().await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }

    #[tokio::test]
    async fn an_oversized_record_is_refused_by_its_header() {
        for (length, expected) in [
            (MAX_RECORD_BYTES, io::ErrorKind::UnexpectedEof),
            (MAX_RECORD_BYTES + 1, io::ErrorKind::InvalidData),
        ] {
            let header = u16::try_from(length).unwrap().to_be_bytes();
            let read = server_receiving(&header).await.read_u8().await;
            assert_eq!(read.unwrap_err().kind(), expected);
        }
    }

    #[tokio::test]
    async fn a_changed_or_cut_record_ends_the_connection() {
        let (client, mut wire) = duplex(1000);
        let mut client = end(client, Side::Client);
        client.write_all(b"vote").await.unwrap();
        client.flush().await.unwrap();
        let mut sent = vec![0; RECORD_HEADER_BYTES + 4 + TOKEN_BYTES];
        wire.read_exact(&mut sent).await.unwrap();
        for changed in 0..=sent.len() {
            let mut bytes = sent.clone();
            if let Some(byte) = bytes.get_mut(changed) {
                *byte ^= 1;
            }
            let mut received = Vec::new();
            let mut server = server_receiving(&bytes).await;
            let ended = server.read_to_end(&mut received).await;
            assert_eq!(ended.is_ok(), changed == sent.len(), "byte {changed}");
            assert_eq!(received.is_empty(), ended.is_err());
        }
        let cut = server_receiving(&sent[..10]).await.read_u8().await;
        assert_eq!(cut.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}
