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

mod secret;
mod stream;

use std::io;

use ring::digest::SHA256;
use ring::hmac::{HMAC_SHA256, Key};
use ring::{digest, hmac};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::peer::identity::handshake::{
    AUTH_MARKER, ConnectionRefusal, HandshakeError, receive_prelude, refuse_anonymously, send_bytes,
};
pub use secret::ClusterSecret;
use stream::AuthenticatedStream;

/// Size of nonces, proofs and tags.
pub(crate) const TOKEN_BYTES: usize = 32;

/// Random bytes, chosen by one end for one connection.
pub(crate) type Nonce = [u8; TOKEN_BYTES];

/// Proves the secret, or authenticates a record.
pub(crate) type Tag = [u8; TOKEN_BYTES];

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
            HandshakeError::TlsOnOneSide => AuthError::NoSecret(HandshakeError::TlsBeforeSecret),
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
            let refusal = ConnectionRefusal::SecretOnOneSide;
            refuse_anonymously(&mut stream, length, ANONYMOUS_NAME, refusal).await?;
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

#[cfg(test)]
mod tests;
