//! Writes the same log lines as nsqlookupd, because alerts and dashboards may match them.
//!
//! In text format they have no fields after the message; in JSON they have all fields. Individual
//! registrations are logged at debug, because a large nsqd causes thousands when it connects.

use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;
use std::time::Duration;

use axum::http::{Method, StatusCode, Uri};
use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};

use crate::text::durations::GoDuration;

/// Longer URIs are truncated: clients can send 32 KiB with each request, and could fill the disk with them. No valid
/// request is this long.
const MAX_URI_BYTES: usize = 1024;

/// The target of these lines.
pub(crate) const TARGET: &str = "raftlookupd::upstream_log";

pub(crate) fn new_client(remote: SocketAddr) {
    tracing::info!(target: TARGET, %remote, "TCP: new client({remote})");
}

pub(crate) fn exiting(remote: SocketAddr) {
    tracing::info!(target: TARGET, %remote, "PROTOCOL(V1): [{remote}] exiting ioloop");
}

/// Logs a protocol error, which ends the connection.
pub(crate) fn protocol_error(remote: SocketAddr, error: &str) {
    tracing::error!(target: TARGET, %remote, error, "[{remote}] - {error}");
}

pub(crate) fn identified(remote: &str, producer: &ProducerId, info: &PeerInfo) {
    let (address, tcp) = (&producer.broadcast_address, producer.tcp_port);
    let (http, version) = (info.http_port, &info.version);
    tracing::info!(
        target: TARGET,
        remote,
        producer = %format_args!("{address}:{tcp}"),
        version,
        "CLIENT({remote}): IDENTIFY Address:{address} TCP:{tcp} HTTP:{http} Version:{version}"
    );
}

pub(crate) fn registration(
    remote: SocketAddr,
    verb: impl Display,
    topic: &str,
    channel: Option<&str>,
) {
    let category = match channel {
        None => "topic",
        Some(_) => "channel",
    };
    let subkey = channel.unwrap_or_default();
    tracing::debug!(
        target: TARGET,
        %remote,
        topic,
        channel,
        "DB: client({remote}) {verb} category:{category} key:{topic} subkey:{subkey}"
    );
}

/// Logs an HTTP request, at debug if its path is polled by machines.
pub(crate) fn http_request(
    is_debug: bool,
    method: &Method,
    uri: &Uri,
    status: StatusCode,
    remote: &str,
    elapsed: Duration,
) {
    let micros = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
    macro_rules! line {
        ($level:ident) => {
            tracing::$level!(
                target: TARGET,
                %method,
                uri = %TruncatedUri(uri),
                status = status.as_u16(),
                remote,
                elapsed_us = micros,
                "{} {method} {} ({remote}) {}",
                status.as_str(),
                TruncatedUri(uri),
                GoDuration(elapsed)
            )
        };
    }
    if is_debug { line!(debug) } else { line!(info) }
}

/// Shows at most [`MAX_URI_BYTES`] bytes.
struct TruncatedUri<'a>(&'a Uri);

impl Display for TruncatedUri<'_> {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let TruncatedUri(uri) = self;
        if uri.path().len() + uri.query().map_or(0, str::len) < MAX_URI_BYTES {
            return uri.fmt(formatter);
        }
        let text = uri.to_string();
        let end = (0..=MAX_URI_BYTES).rfind(|end| text.is_char_boundary(*end));
        match end.and_then(|end| text.split_at_checked(end)) {
            Some((shown, rest)) if !rest.is_empty() => write!(formatter, "{shown}..."),
            _ => formatter.write_str(&text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_uris_are_truncated() {
        for (length, expected) in [
            (20, 20),
            (MAX_URI_BYTES, MAX_URI_BYTES),
            (MAX_URI_BYTES + 1, MAX_URI_BYTES + 3),
            (30_000, MAX_URI_BYTES + 3),
        ] {
            let uri = format!("/{}", "x".repeat(length - 1)).parse().unwrap();
            let shown = TruncatedUri(&uri).to_string();
            assert_eq!(
                (shown.len(), shown.ends_with("...")),
                (expected, length > MAX_URI_BYTES)
            );
        }
        // Truncation does not split a character.
        let uri = format!("/{}", "\u{e9}".repeat(MAX_URI_BYTES))
            .parse()
            .unwrap();
        assert_eq!(TruncatedUri(&uri).to_string().len(), MAX_URI_BYTES - 1 + 3);
    }
}
