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
    AUTH_MARKER, ConnectionRefusal, HandshakeError, HandshakeResponse, MIN_PROTOCOL_VERSION,
    PeerIdentity, receive_prelude, send, send_bytes, skip_body,
};

/// Size of nonces, proofs and tags.
pub(crate) const TOKEN_BYTES: usize = 32;

/// Random bytes, chosen by one end for one connection.
pub(crate) type Nonce = [u8; TOKEN_BYTES];

/// Proves the secret, or authenticates a record.
pub(crate) type Tag = [u8; TOKEN_BYTES];

/// An attacker who records a connection could guess a shorter secret offline.
const MIN_SECRET_LEN: usize = 32;

/// The secret that all members of a cluster share.
#[derive(Clone)]
pub struct ClusterSecret {
    /// The secret with which this member authenticates.
    current: Key,
    /// A second secret that is accepted from peers during a rotation.
    alternate: Option<Key>,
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
                 running members have this file, see \"A comment in the secret's file\" in docs/earlier-releases.md",
                index + 1
            ));
        }
        let lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        if let Some(short) = lines.iter().position(|line| line.len() < MIN_SECRET_LEN) {
            return Err(format!(
                "secret {} has fewer than {MIN_SECRET_LEN} characters: create one with \
                 `openssl rand -hex 32`",
                short + 1
            ));
        }
        let key = |line: &str| Key::new(HMAC_SHA256, line.as_bytes());
        match lines.as_slice() {
            [] => Err("it is empty: create a secret with `openssl rand -hex 32`".into()),
            [current] => Ok(ClusterSecret {
                current: key(current),
                alternate: None,
            }),
            [current, other] => Ok(ClusterSecret {
                current: key(current),
                alternate: Some(key(other)),
            }),
            more => Err(format!(
                "it has {} lines: it must have one, or two while the secret changes",
                more.len()
            )),
        }
    }

    /// The session key of a client that has received the server's nonce.
    pub(crate) fn client_session(&self, client: &Nonce, server: &Nonce) -> SessionKey {
        SessionKey::new(&self.current, client, server)
    }

    /// The session key of a server that has received this proof; `NoSecret` if the client does not know the secret.
    pub(crate) fn server_session(
        &self,
        client: &Nonce,
        server: &Nonce,
        proof: &Tag,
    ) -> Option<SessionKey> {
        std::iter::once(&self.current)
            .chain(&self.alternate)
            .map(|key| SessionKey::new(key, client, server))
            .find(|session| session.verify_proof(Side::Client, proof))
    }
}

/// Whether a line begins like the comments that configuration management puts into its files. Such a line is public, so
/// it must not become the secret. Skipping it instead would silently change the secret of clusters that already use it.
fn is_comment(line: &str) -> bool {
    ["#", "; ", "// "]
        .iter()
        .any(|prefix| line.starts_with(prefix))
}

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// The end that has dialled.
    Client,
    /// The end that has accepted.
    Server,
}

impl Side {
    fn opposite(self) -> Side {
        match self {
            Side::Client => Side::Server,
            Side::Server => Side::Client,
        }
    }
}

/// A key derived from the secret and both nonces of a connection.
pub(crate) struct SessionKey(Key);

impl SessionKey {
    fn new(secret: &Key, client: &Nonce, server: &Nonce) -> SessionKey {
        SessionKey(derive_key(secret, &[b"raftlookupd peers", client, server]))
    }

    /// The proof that this side knows the secret.
    pub(crate) fn proof(&self, side: Side) -> Tag {
        sign(&self.0, proof_label(side))
    }

    /// Verifies the proof of one side, in constant time.
    pub(crate) fn verify_proof(&self, side: Side, proof: &Tag) -> bool {
        hmac::verify(&self.0, proof_label(side), proof).is_ok()
    }

    /// Derives the keys that authenticate the records of this side from now on.
    pub(crate) fn into_authenticator(self, side: Side) -> RecordAuthenticator {
        let sequence_for = |side| {
            let what: &[u8] = match side {
                Side::Client => b"records of the client",
                Side::Server => b"records of the server",
            };
            RecordSequence {
                key: derive_key(&self.0, &[what]),
                next_number: 0,
            }
        };
        RecordAuthenticator {
            sent: sequence_for(side),
            received: sequence_for(side.opposite()),
        }
    }
}

fn proof_label(side: Side) -> &'static [u8] {
    match side {
        Side::Client => b"proof of the client",
        Side::Server => b"proof of the server",
    }
}

/// Authenticates the records of one connection, in both directions.
pub(crate) struct RecordAuthenticator {
    sent: RecordSequence,
    received: RecordSequence,
}

/// The records of one direction. Each tag covers an implicit sequence number, so no record can be dropped, replayed or
/// reordered.
struct RecordSequence {
    key: Key,
    next_number: u64,
}

impl RecordSequence {
    /// The digest of the next record.
    fn digest(&self, record: &[u8]) -> digest::Digest {
        let mut context = digest::Context::new(&SHA256);
        context.update(&self.next_number.to_be_bytes());
        context.update(record);
        context.finish()
    }
}

impl RecordAuthenticator {
    /// The tag of the next record to send.
    pub(crate) fn sign_next(&mut self, record: &[u8]) -> Tag {
        let digest = self.sent.digest(record);
        self.sent.next_number += 1;
        sign(&self.sent.key, digest.as_ref())
    }

    /// Verifies the tag of the next record from the other side. A refused record does not advance the sequence, so
    /// verifying it again fails again.
    pub(crate) fn verify_next(&mut self, record: &[u8], tag: &[u8]) -> bool {
        let digest = self.received.digest(record);
        let is_valid = hmac::verify(&self.received.key, digest.as_ref(), tag).is_ok();
        self.received.next_number += u64::from(is_valid);
        is_valid
    }
}

fn sign(key: &Key, message: &[u8]) -> Tag {
    let mut tag = [0; TOKEN_BYTES];
    tag.copy_from_slice(hmac::sign(key, message).as_ref());
    tag
}

/// Derives a key. All parts but the first have a fixed length, so the concatenation is unambiguous.
fn derive_key(key: &Key, parts: &[&[u8]]) -> Key {
    Key::new(HMAC_SHA256, &sign(key, &parts.concat()))
}

/// The name that a client without a secret is told.
const ANONYMOUS_NAME: &str = "a member with a cluster secret";

/// The reason why authentication failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AuthError {
    /// The connection broke.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other end has no secret, or does not speak this protocol.
    #[error("{0}")]
    NoSecret(HandshakeError),
    /// The other end has another secret.
    #[error(
        "the two members have different cluster secrets: start all members with the same --cluster-secret-file"
    )]
    SecretMismatch,
}

impl From<HandshakeError> for AuthError {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Io(error) => AuthError::Io(error),
            // A peer with a secret would authenticate before it begins TLS.
            HandshakeError::TlsOnOneSide => AuthError::NoSecret(HandshakeError::SecretOnOneSide),
            other => AuthError::NoSecret(other),
        }
    }
}

impl From<AuthError> for io::Error {
    fn from(error: AuthError) -> Self {
        match error {
            AuthError::Io(error) => error,
            other => io::Error::new(io::ErrorKind::PermissionDenied, other.to_string()),
        }
    }
}

/// Authenticates an outgoing connection. The client sends its proof first.
pub(crate) async fn authenticate_as_client<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    secret: &ClusterSecret,
) -> Result<AuthenticatedStream<S>, AuthError> {
    let ours: Nonce = rand::random();
    send_bytes(&mut stream, AUTH_MARKER, &ours).await?;
    let theirs = match receive_prelude(&mut stream).await? {
        (AUTH_MARKER, TOKEN_BYTES) => receive(&mut stream).await?,
        _ => return Err(HandshakeError::SecretOnOneSide.into()),
    };
    let session = secret.client_session(&ours, &theirs);
    send_bytes(&mut stream, AUTH_MARKER, &session.proof(Side::Client)).await?;
    let proof = match receive_prelude(&mut stream).await? {
        (AUTH_MARKER, TOKEN_BYTES) => receive(&mut stream).await?,
        _ => return Err(AuthError::SecretMismatch),
    };
    if session.verify_proof(Side::Server, &proof) {
        Ok(AuthenticatedStream::new(
            stream,
            session.into_authenticator(Side::Client),
        ))
    } else {
        Err(AuthError::SecretMismatch)
    }
}

/// Authenticates an incoming connection. The server sends its proof only after it has verified the client's.
pub(crate) async fn authenticate_as_server<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    secret: &ClusterSecret,
) -> Result<AuthenticatedStream<S>, AuthError> {
    let theirs = match receive_prelude(&mut stream).await? {
        (AUTH_MARKER, TOKEN_BYTES) => receive(&mut stream).await?,
        (_, length) => {
            refuse_client_without_secret(&mut stream, length).await?;
            return Err(HandshakeError::SecretOnOneSide.into());
        }
    };
    let ours: Nonce = rand::random();
    send_bytes(&mut stream, AUTH_MARKER, &ours).await?;
    let proof = match receive_prelude(&mut stream).await? {
        (AUTH_MARKER, TOKEN_BYTES) => receive(&mut stream).await?,
        _ => return Err(AuthError::SecretMismatch),
    };
    let Some(session) = secret.server_session(&theirs, &ours, &proof) else {
        send_bytes(&mut stream, AUTH_MARKER, &[]).await?;
        return Err(AuthError::SecretMismatch);
    };
    send_bytes(&mut stream, AUTH_MARKER, &session.proof(Side::Server)).await?;
    Ok(AuthenticatedStream::new(
        stream,
        session.into_authenticator(Side::Server),
    ))
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; TOKEN_BYTES]> {
    let mut bytes = [0; TOKEN_BYTES];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Responds to the handshake of a member without a secret, without revealing this member's name.
async fn refuse_client_without_secret(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    length: usize,
) -> io::Result<()> {
    skip_body(stream, length).await?;
    let handshake_response = HandshakeResponse {
        from: PeerIdentity {
            name: ANONYMOUS_NAME.into(),
            instance: 0,
            boot_id: 0,
            cluster_node_id: None,
            software_version: String::new(),
            feature_level: 0,
        },
        refusal: Some(ConnectionRefusal::SecretOnOneSide),
        peer_record: None,
    };
    // Every supported release reads the oldest protocol version.
    send(stream, MIN_PROTOCOL_VERSION, &handshake_response).await
}

/// Limits the content of a record, and with it the memory of a connection.
const MAX_RECORD_BYTES: usize = 16 * 1024;

/// Size of a record's length field.
const RECORD_HEADER_BYTES: usize = 2;

/// A byte stream between two authenticated ends.
pub(crate) struct AuthenticatedStream<S> {
    stream: S,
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

impl<S> AuthenticatedStream<S> {
    pub(crate) fn new(stream: S, authenticator: RecordAuthenticator) -> Self {
        AuthenticatedStream {
            stream,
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

impl<S: AsyncWrite + Unpin> AuthenticatedStream<S> {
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

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthenticatedStream<S> {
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
mod record_tests {
    use tokio::io::{AsyncWriteExt, DuplexStream, duplex};

    use super::*;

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

#[cfg(test)]
mod tests;
