//! Sends and receives the messages of the handshake.

use std::io;

use raftlookupd_storage::encoding::{decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::{
    AUTH_MARKER, ConnectionRefusal, HandshakeResponse, MAX_HANDSHAKE_BYTES, PROTOCOL_VERSION,
    PeerIdentity, UPGRADE_ADVICE,
};

/// The first bytes of the peer protocol, in both directions.
pub const MAGIC: [u8; 4] = *b"RLKP";

/// Size of the magic number, the protocol version and the length.
pub(super) const PRELUDE_BYTES: usize = MAGIC.len() + 1 + 2;

/// The reason why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The connection broke.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The other side does not speak this protocol.
    #[error("it does not speak raftlookupd's peer protocol, or only an early version of it")]
    UnknownProtocol,
    /// The other side has responded as the port for these clients does.
    #[error(
        "it responds like the port for {0}: --initial-cluster must list the port of --peer-address, which is 4162 by default"
    )]
    ClientPort(&'static str),
    /// The other side speaks TLS.
    #[error(
        "only one of the two members uses TLS: start all members with --peer-tls-cert, or none"
    )]
    TlsOnOneSide,
    /// The other side wants to authenticate with a cluster secret, and this process has none.
    #[error("{}", ConnectionRefusal::SecretOnOneSide)]
    SecretOnOneSide,
    /// The other side speaks TLS where this process expects it to authenticate with the cluster secret.
    #[error(
        "{}. Otherwise, the port for HTTPS and that of --peer-address are mixed up",
        ConnectionRefusal::SecretOnOneSide
    )]
    TlsBeforeSecret,
    /// The other side speaks another version of the protocol.
    #[error(
        "it speaks version {0} of the peer protocol, but this member speaks version {PROTOCOL_VERSION}. {UPGRADE_ADVICE}"
    )]
    UnsupportedVersion(u8),
    /// The message is too long, or cannot be decoded.
    #[error("its handshake cannot be read: {0}")]
    Malformed(String),
}

/// Sends a handshake request or response in this protocol version.
pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    version: u8,
    value: &impl Serialize,
) -> io::Result<()> {
    let body = encode("a handshake", value).map_err(io::Error::other)?;
    send_bytes(stream, version, &body).await
}

/// Sends a message of the handshake.
pub(crate) async fn send_bytes(
    stream: &mut (impl AsyncWrite + Unpin),
    version: u8,
    body: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(body.len()).map_err(io::Error::other)?;
    let bytes = [&MAGIC[..], &[version], &length.to_be_bytes(), body].concat();
    stream.write_all(&bytes).await?;
    stream.flush().await
}

/// The first byte of a TLS handshake record, and of a TLS alert.
const TLS_RECORD_TYPES: [u8; 2] = [0x16, 0x15];

/// Receives the beginning of a message: its protocol version, and the length of its body.
pub(crate) async fn receive_prelude(
    stream: &mut (impl AsyncRead + Unpin),
) -> std::result::Result<(u8, usize), HandshakeError> {
    let mut prelude = [0; PRELUDE_BYTES];
    stream.read_exact(&mut prelude).await?;
    let [m0, m1, m2, m3, version, high, low] = prelude;
    match [m0, m1, m2, m3] {
        MAGIC => Ok((version, usize::from(u16::from_be_bytes([high, low])))),
        [record, 3, ..] if TLS_RECORD_TYPES.contains(&record) => Err(HandshakeError::TlsOnOneSide),
        // A V1 response begins with its length, and then has the error.
        _ if prelude.ends_with(b"E_B") => Err(HandshakeError::ClientPort("nsqds")),
        _ if prelude.starts_with(b"HTTP/") => Err(HandshakeError::ClientPort("HTTP")),
        _ => Err(HandshakeError::UnknownProtocol),
    }
}

/// Refuses a request whose body has this length, without decoding it, and without revealing more of this member than
/// `name`.
pub(crate) async fn refuse_anonymously(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    length: usize,
    name: &str,
    refusal: ConnectionRefusal,
) -> io::Result<()> {
    skip_body(stream, length).await?;
    let response = HandshakeResponse {
        from: PeerIdentity {
            name: name.into(),
            instance: 0,
            boot_id: 0,
            cluster_node_id: None,
            software_version: String::new(),
            feature_level: 0,
        },
        refusal: Some(refusal),
        peer_record: None,
    };
    send(stream, PROTOCOL_VERSION, &response).await
}

/// Reads the body of a message that will be refused. Closing a socket with unread bytes could discard the response.
async fn skip_body(stream: &mut (impl AsyncRead + Unpin), length: usize) -> io::Result<()> {
    let mut ignored = [0; MAX_HANDSHAKE_BYTES];
    match ignored.get_mut(..length) {
        Some(rest) => stream.read_exact(rest).await.map(drop),
        None => Ok(()),
    }
}

/// Receives a handshake request or response. Reads no byte beyond the message.
pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> std::result::Result<T, HandshakeError> {
    let (version, length) = receive_prelude(stream).await?;
    if version == AUTH_MARKER {
        skip_body(stream, length).await?;
        return Err(HandshakeError::SecretOnOneSide);
    }
    if version != PROTOCOL_VERSION {
        return Err(HandshakeError::UnsupportedVersion(version));
    }
    let mut bytes = [0; MAX_HANDSHAKE_BYTES - PRELUDE_BYTES];
    let Some(body) = bytes.get_mut(..length) else {
        return Err(HandshakeError::Malformed(format!("it has {length} bytes")));
    };
    stream.read_exact(body).await?;
    decode("a handshake", body).map_err(|error| HandshakeError::Malformed(error.to_string()))
}
