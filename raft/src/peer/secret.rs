//! Authenticates both ends of a connection with the cluster secret, before the handshake, and authenticates all bytes
//! that they send afterwards.
//!
//! ```text
//! client                                server
//!   nonce              ------------->
//!                      <-------------   nonce
//!   proof              ------------->
//!                      <-------------   proof
//!   numbered records   <------------>   numbered records
//! ```
//!
//! All keys are derived from the secret and both nonces, so nothing recorded on one connection is valid on another.
//! Each proof and each direction has its own key, so nothing can be reflected. An attacker who relays the messages of
//! two members has no key, and can only deliver or withhold them. The client authenticates first, so a process that
//! merely connects receives nothing that depends on the secret. It learns only that a secret is required.
//!
//! After the proofs, the stream is split into records, each with a length, content and an HMAC tag. Content is passed
//! on only after its tag is verified. It is not encrypted.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::{fmt, io};

use ring::digest::SHA256;
use ring::hmac::{HMAC_SHA256, Key};
use ring::{digest, hmac};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::peer::identity::handshake::{
    ConnectionRefusal, HandshakeError, OLDEST_FORMAT, PROOF, Party, Welcome, receive_prelude, send,
    send_bytes, skip,
};

/// Size of nonces, proofs and tags.
pub(crate) const SIZE: usize = 32;

/// Random bytes, chosen by one end for one connection.
pub(crate) type Nonce = [u8; SIZE];

/// Proves the secret, or authenticates a record.
pub(crate) type Tag = [u8; SIZE];

/// An attacker who records a connection could guess a shorter secret offline.
const SHORTEST: usize = 32;

/// The secret that all members of a cluster share.
#[derive(Clone)]
pub struct ClusterSecret {
    /// The secret with which this member authenticates.
    current: Key,
    /// A second secret that is accepted from peers during a rotation.
    other: Option<Key>,
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret")
    }
}

impl ClusterSecret {
    /// Parses the contents of a secret file: one line, or two during a rotation.
    ///
    /// # Errors
    /// What is wrong with the text, without quoting it.
    pub fn parse(text: &str) -> Result<ClusterSecret, String> {
        let lines = text.lines().map(str::trim);
        if let Some(index) = lines.clone().position(is_comment) {
            return Err(format!(
                "line {} looks like a comment, and the file must have only the secret: remove that line. If \
                 running members have this file, see \"A comment in the secret's file\" in docs/upgrading.md",
                index + 1
            ));
        }
        let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        if let Some(short) = lines.iter().position(|line| line.len() < SHORTEST) {
            return Err(format!(
                "secret {} has fewer than {SHORTEST} characters: create one with \
                 `openssl rand -hex 32`",
                short + 1
            ));
        }
        let key = |line: &str| Key::new(HMAC_SHA256, line.as_bytes());
        match lines.as_slice() {
            [] => Err("it is empty: create a secret with `openssl rand -hex 32`".into()),
            [current] => Ok(ClusterSecret {
                current: key(current),
                other: None,
            }),
            [current, other] => Ok(ClusterSecret {
                current: key(current),
                other: Some(key(other)),
            }),
            more => Err(format!(
                "it has {} lines: it must have one, or two while the secret changes",
                more.len()
            )),
        }
    }

    /// The session key of a client that has received the server's nonce.
    pub(crate) fn dialled(&self, client: &Nonce, server: &Nonce) -> BoundSecret {
        BoundSecret::new(&self.current, client, server)
    }

    /// The session key of a server that has received this proof; `None` if the client does not know the secret.
    pub(crate) fn accepted(
        &self,
        client: &Nonce,
        server: &Nonce,
        proof: &Tag,
    ) -> Option<BoundSecret> {
        std::iter::once(&self.current)
            .chain(&self.other)
            .map(|key| BoundSecret::new(key, client, server))
            .find(|session| session.is_proof(End::Client, proof))
    }
}

/// Whether a line begins like the comments that configuration management puts into its files. Such a line is public, so
/// it must not become the secret. Skipping it instead would silently change the secret of clusters that already use it.
fn is_comment(line: &str) -> bool {
    ["#", "; ", "// "].iter().any(|mark| line.starts_with(mark))
}

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The end that has dialled.
    Client,
    /// The end that has accepted.
    Server,
}

impl End {
    fn other(self) -> End {
        match self {
            End::Client => End::Server,
            End::Server => End::Client,
        }
    }
}

/// A key derived from the secret and both nonces of a connection.
pub(crate) struct BoundSecret(Key);

impl BoundSecret {
    fn new(secret: &Key, client: &Nonce, server: &Nonce) -> BoundSecret {
        BoundSecret(derive(secret, &[b"raftlookupd peers", client, server]))
    }

    /// The proof that this side knows the secret.
    pub(crate) fn proof(&self, end: End) -> Tag {
        sign(&self.0, proof_of(end))
    }

    /// Verifies the proof of one side, in constant time.
    pub(crate) fn is_proof(&self, end: End, proof: &Tag) -> bool {
        hmac::verify(&self.0, proof_of(end), proof).is_ok()
    }

    /// Derives the keys that authenticate the records of this side from now on.
    pub(crate) fn into_seal(self, end: End) -> Seal {
        let records_of = |end| {
            let what: &[u8] = match end {
                End::Client => b"records of the client",
                End::Server => b"records of the server",
            };
            Records {
                key: derive(&self.0, &[what]),
                next: 0,
            }
        };
        Seal {
            sent: records_of(end),
            received: records_of(end.other()),
        }
    }
}

fn proof_of(end: End) -> &'static [u8] {
    match end {
        End::Client => b"proof of the client",
        End::Server => b"proof of the server",
    }
}

/// Authenticates the records of one connection, in both directions.
pub(crate) struct Seal {
    sent: Records,
    received: Records,
}

/// The records of one direction. Each tag covers an implicit sequence number, so no record can be dropped, replayed or
/// reordered.
struct Records {
    key: Key,
    next: u64,
}

impl Records {
    /// The digest of the next record.
    fn digest(&mut self, record: &[u8]) -> digest::Digest {
        let mut context = digest::Context::new(&SHA256);
        context.update(&self.next.to_be_bytes());
        context.update(record);
        self.next += 1;
        context.finish()
    }
}

impl Seal {
    /// The tag of the next record to send.
    pub(crate) fn tag(&mut self, record: &[u8]) -> Tag {
        let digest = self.sent.digest(record);
        sign(&self.sent.key, digest.as_ref())
    }

    /// Verifies the tag of the next record from the other side.
    pub(crate) fn is_next(&mut self, record: &[u8], tag: &[u8]) -> bool {
        let digest = self.received.digest(record);
        hmac::verify(&self.received.key, digest.as_ref(), tag).is_ok()
    }
}

fn sign(key: &Key, message: &[u8]) -> Tag {
    let mut tag = [0; SIZE];
    tag.copy_from_slice(hmac::sign(key, message).as_ref());
    tag
}

/// Derives a key. All parts but the first have a fixed length, so the concatenation is unambiguous.
fn derive(key: &Key, parts: &[&[u8]]) -> Key {
    Key::new(HMAC_SHA256, &sign(key, &parts.concat()))
}

/// The name that a client without a secret is told.
const UNNAMED: &str = "a member with a cluster secret";

/// The reason why authentication failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProofError {
    /// The connection broke.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other end has no secret, or does not speak this protocol.
    #[error("{0}")]
    None(HandshakeError),
    /// The other end has another secret.
    #[error(
        "the two members have different cluster secrets: start all members with the same --cluster-secret-file"
    )]
    Different,
}

impl From<HandshakeError> for ProofError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Io(error) => ProofError::Io(error),
            // A peer with a secret would authenticate before it begins TLS.
            HandshakeError::Tls => ProofError::None(HandshakeError::Secret),
            other => ProofError::None(other),
        }
    }
}

impl From<ProofError> for io::Error {
    fn from(error: ProofError) -> Self {
        match error {
            ProofError::Io(error) => error,
            other => io::Error::new(io::ErrorKind::PermissionDenied, other.to_string()),
        }
    }
}

/// Authenticates an outgoing connection. The client sends its proof first.
pub(crate) async fn dialled<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    secret: &ClusterSecret,
) -> Result<Sealed<S>, ProofError> {
    let ours: Nonce = rand::random();
    send_bytes(&mut stream, PROOF, &ours).await?;
    let theirs = match receive_prelude(&mut stream).await? {
        (PROOF, SIZE) => receive(&mut stream).await?,
        _ => return Err(HandshakeError::Secret.into()),
    };
    let session = secret.dialled(&ours, &theirs);
    send_bytes(&mut stream, PROOF, &session.proof(End::Client)).await?;
    let proof = match receive_prelude(&mut stream).await? {
        (PROOF, SIZE) => receive(&mut stream).await?,
        _ => return Err(ProofError::Different),
    };
    if session.is_proof(End::Server, &proof) {
        Ok(Sealed::new(stream, session.into_seal(End::Client)))
    } else {
        Err(ProofError::Different)
    }
}

/// Authenticates an incoming connection. The server sends its proof only after it has verified the client's.
pub(crate) async fn accepted<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    secret: &ClusterSecret,
) -> Result<Sealed<S>, ProofError> {
    let theirs = match receive_prelude(&mut stream).await? {
        (PROOF, SIZE) => receive(&mut stream).await?,
        (_, length) => {
            refuse(&mut stream, length).await?;
            return Err(HandshakeError::Secret.into());
        }
    };
    let ours: Nonce = rand::random();
    send_bytes(&mut stream, PROOF, &ours).await?;
    let proof = match receive_prelude(&mut stream).await? {
        (PROOF, SIZE) => receive(&mut stream).await?,
        _ => return Err(ProofError::Different),
    };
    let Some(session) = secret.accepted(&theirs, &ours, &proof) else {
        send_bytes(&mut stream, PROOF, &[]).await?;
        return Err(ProofError::Different);
    };
    send_bytes(&mut stream, PROOF, &session.proof(End::Server)).await?;
    Ok(Sealed::new(stream, session.into_seal(End::Server)))
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; SIZE]> {
    let mut bytes = [0; SIZE];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Responds to the handshake of a member without a secret, without revealing this member's name.
async fn refuse(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    length: usize,
) -> io::Result<()> {
    skip(stream, length).await?;
    let welcome = Welcome {
        from: Party {
            name: UNNAMED.into(),
            instance: 0,
            start: 0,
            place: None,
            software: String::new(),
            level: 0,
        },
        refused: Some(ConnectionRefusal::OneSecret),
        known: None,
    };
    // Every supported release reads the oldest protocol version.
    send(stream, OLDEST_FORMAT, &welcome).await
}

/// Limits the content of a record, and with it the memory of a connection.
const LONGEST: usize = 16 * 1024;

/// Size of a record's length field.
const HEADER: usize = 2;

/// A byte stream between two authenticated ends.
pub(crate) struct Sealed<S> {
    stream: S,
    seal: Seal,
    /// Received bytes of the next record.
    arriving: Vec<u8>,
    /// The verified record.
    arrived: Vec<u8>,
    /// How much of it was read.
    read: usize,
    /// The record that is being sent.
    leaving: Vec<u8>,
    /// How much of it was written.
    written: usize,
}

impl<S> Sealed<S> {
    pub(crate) fn new(stream: S, seal: Seal) -> Self {
        Sealed {
            stream,
            seal,
            arriving: Vec::new(),
            arrived: Vec::new(),
            read: 0,
            leaving: Vec::new(),
            written: 0,
        }
    }

    /// The number of bytes that are missing from the next record; 0 if it is complete.
    fn missing(&self) -> io::Result<usize> {
        let Some((&[high, low], rest)) = self.arriving.split_first_chunk() else {
            return Ok(HEADER - self.arriving.len());
        };
        let length = usize::from(u16::from_be_bytes([high, low]));
        if length > LONGEST {
            return Err(forged());
        }
        Ok((length + SIZE).saturating_sub(rest.len()))
    }

    /// Verifies the complete record in `arriving`, and makes it readable.
    fn open(&mut self) -> io::Result<()> {
        let end = self.arriving.len().saturating_sub(SIZE);
        let (record, tag) = self.arriving.split_at(end);
        if !self.seal.is_next(record, tag) {
            return Err(forged());
        }
        self.arriving.truncate(end);
        std::mem::swap(&mut self.arriving, &mut self.arrived);
        self.arriving.clear();
        self.read = HEADER;
        Ok(())
    }
}

impl<S: AsyncWrite + Unpin> Sealed<S> {
    /// Writes the rest of the current record.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(rest) = self.leaving.get(self.written..)
            && !rest.is_empty()
        {
            match ready!(Pin::new(&mut self.stream).poll_write(context, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Sealed<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.read >= this.arrived.len() {
            let missing = this.missing()?;
            if missing == 0 {
                this.open()?;
                continue;
            }
            let begun = this.arriving.len();
            this.arriving.resize(begun + missing, 0);
            let mut piece = ReadBuf::new(this.arriving.get_mut(begun..).unwrap_or_default());
            let polled = Pin::new(&mut this.stream).poll_read(context, &mut piece);
            let count = piece.filled().len();
            this.arriving.truncate(begun + count);
            ready!(polled)?;
            match count {
                0 if begun == 0 => return Poll::Ready(Ok(())),
                0 => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                _ => {}
            }
        }
        let unread = this.arrived.get(this.read..).unwrap_or_default();
        let count = unread.len().min(buffer.remaining());
        buffer.put_slice(unread.get(..count).unwrap_or_default());
        this.read += count;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Sealed<S> {
    /// Accepts one record at a time. The last one is only sent completely by a flush.
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        ready!(this.poll_send(context))?;
        let content = bytes.get(..LONGEST).unwrap_or(bytes);
        if content.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let length = u16::try_from(content.len()).map_err(io::Error::other)?;
        this.leaving.clear();
        this.leaving.extend_from_slice(&length.to_be_bytes());
        this.leaving.extend_from_slice(content);
        let tag = this.seal.tag(&this.leaving);
        this.leaving.extend_from_slice(&tag);
        this.written = 0;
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

fn forged() -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        "a message was modified in transit, or does not come from the member",
    )
}

#[cfg(test)]
mod record_tests {
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::peer::secret::{ClusterSecret, End};

    fn seals() -> (Seal, Seal) {
        let secret = ClusterSecret::parse(&"s".repeat(64)).unwrap();
        let session = || secret.dialled(&[1; SIZE], &[2; SIZE]);
        (
            session().into_seal(End::Client),
            session().into_seal(End::Server),
        )
    }

    fn pair(buffer: usize) -> (Sealed<DuplexStream>, Sealed<DuplexStream>) {
        let (client, server) = duplex(buffer);
        let (ours, theirs) = seals();
        (Sealed::new(client, ours), Sealed::new(server, theirs))
    }

    #[tokio::test]
    async fn messages_of_any_size_arrive_through_buffers_of_any_size() {
        for buffer in [1, 7, 1000, 1 << 20] {
            let (mut client, mut server) = pair(buffer);
            let lengths = [1, 100, LONGEST - 1, LONGEST, LONGEST + 1, 3 * LONGEST];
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
    async fn a_changed_or_cut_record_ends_the_connection() {
        let (client, mut wire) = duplex(1000);
        let (ours, _) = seals();
        let mut client = Sealed::new(client, ours);
        client.write_all(b"vote").await.unwrap();
        client.flush().await.unwrap();
        let mut sent = vec![0; HEADER + 4 + SIZE];
        wire.read_exact(&mut sent).await.unwrap();
        for changed in 0..=sent.len() {
            let mut bytes = sent.clone();
            if let Some(byte) = bytes.get_mut(changed) {
                *byte ^= 1;
            }
            let (mut wire, server) = duplex(1000);
            wire.write_all(&bytes).await.unwrap();
            drop(wire);
            let mut received = Vec::new();
            let mut server = Sealed::new(server, seals().1);
            let ended = server.read_to_end(&mut received).await;
            assert_eq!(ended.is_ok(), changed == sent.len(), "byte {changed}");
            assert_eq!(received.is_empty(), ended.is_err());
        }
        let (mut wire, server) = duplex(1000);
        wire.write_all(&sent[..10]).await.unwrap();
        drop(wire);
        let cut = Sealed::new(server, seals().1).read_u8().await;
        assert_eq!(cut.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
}

#[cfg(test)]
mod tests;
