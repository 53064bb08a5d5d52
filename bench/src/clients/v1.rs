//! Implements nsqd's side of the V1 protocol.

use std::net::{Ipv4Addr, SocketAddr};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::OnceCell;

use crate::clients::{connect, connect_from};
use crate::error::{Error, Result};
use crate::load::Outcome;

/// A longer frame is taken for a protocol error.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// Number of commands in flight when pipelining.
const PIPELINE_DEPTH: usize = 256;

/// A session with one member.
#[derive(Debug)]
pub(crate) struct Session {
    stream: TcpStream,
    output: Vec<u8>,
    input: Vec<u8>,
    /// The number of consumed bytes of `input`.
    consumed: usize,
}

impl Session {
    /// Connects and identifies as an nsqd without an HTTP server.
    pub(crate) async fn open(address: SocketAddr, host: &str) -> Result<Session> {
        Session::open_with_ports(address, host, 4150, refusing_port().await?).await
    }

    /// Like [`open`](Self::open), for an nsqd that announces these ports.
    pub(crate) async fn open_with_ports(
        address: SocketAddr,
        host: &str,
        tcp_port: u16,
        http_port: u16,
    ) -> Result<Session> {
        Session::identify(connect(address).await?, host, host, tcp_port, http_port).await
    }

    /// Like [`open`](Self::open), from this address, and with a host name that is not its broadcast address.
    pub(crate) async fn open_from(
        source: Ipv4Addr,
        address: SocketAddr,
        host: &str,
        hostname: &str,
    ) -> Result<Session> {
        let stream = connect_from(source, address).await?;
        Session::identify(stream, host, hostname, 4150, refusing_port().await?).await
    }

    async fn identify(
        stream: TcpStream,
        host: &str,
        hostname: &str,
        tcp_port: u16,
        http_port: u16,
    ) -> Result<Session> {
        let mut session = Session {
            stream,
            output: Vec::new(),
            input: Vec::with_capacity(16 * 1024),
            consumed: 0,
        };
        let body = serde_json::json!({
            "broadcast_address": host,
            "hostname": hostname,
            "tcp_port": tcp_port,
            "http_port": http_port,
            "version": "1.3.0",
        })
        .to_string();
        session.output.extend_from_slice(b"  V1IDENTIFY\n");
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
        session.output.extend_from_slice(&length.to_be_bytes());
        session.output.extend_from_slice(body.as_bytes());
        session.flush().await?;
        let (from, to) = session.read_response().await?;
        match &session.input[from..to] {
            [b'{', ..] => Ok(session),
            other => Err(unexpected_response(other)),
        }
    }

    /// Sends one command and waits for the response, like nsqd.
    pub(crate) async fn command(&mut self, line: &str) -> Result<Outcome> {
        self.write_line(line);
        self.flush().await?;
        self.read_outcome().await
    }

    /// Sends the commands pipelined. Returns the number of `E_UNAVAILABLE` responses.
    pub(crate) async fn pipeline(&mut self, lines: impl Iterator<Item = String>) -> Result<usize> {
        let mut lines = lines.peekable();
        let (mut in_flight, mut unavailable) = (0, 0);
        while lines.peek().is_some() || in_flight > 0 {
            for line in lines.by_ref().take(PIPELINE_DEPTH / 2) {
                self.write_line(&line);
                in_flight += 1;
            }
            self.flush().await?;
            let max_in_flight = if lines.peek().is_some() {
                PIPELINE_DEPTH / 2
            } else {
                0
            };
            while in_flight > max_in_flight {
                unavailable += usize::from(self.read_outcome().await? == Outcome::Refused);
                in_flight -= 1;
            }
        }
        Ok(unavailable)
    }

    fn write_line(&mut self, line: &str) {
        self.output.extend_from_slice(line.as_bytes());
        self.output.push(b'\n');
    }

    async fn flush(&mut self) -> Result<()> {
        let wrote = self.stream.write_all(&self.output).await;
        self.output.clear();
        wrote.map_err(Error::io("send a command"))
    }

    async fn read_outcome(&mut self) -> Result<Outcome> {
        let (from, to) = self.read_response().await?;
        parse_outcome(&self.input[from..to])
    }

    /// Reads the next response, and returns its position in `input`.
    async fn read_response(&mut self) -> Result<(usize, usize)> {
        loop {
            if let Some(length) = frame_length(&self.input[self.consumed..])? {
                let from = self.consumed + 4;
                self.consumed = from + length;
                return Ok((from, self.consumed));
            }
            self.input.drain(..self.consumed);
            self.consumed = 0;
            let count = self.stream.read_buf(&mut self.input).await;
            if count.map_err(Error::io("read a response"))? == 0 {
                return Err(Error::ConnectionClosed);
            }
        }
    }
}

/// Returns an HTTP port for nsqds that have no server. Members that repair channels connect to the announced port, so
/// it stays bound, without listening, and no other program can get their requests.
pub(crate) async fn refusing_port() -> Result<u16> {
    static SOCKET: OnceCell<TcpSocket> = OnceCell::const_new();
    let bind = || async {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(socket)
    };
    let address = SOCKET
        .get_or_try_init(bind)
        .await
        .and_then(TcpSocket::local_addr);
    Ok(address.map_err(Error::io("reserve a port"))?.port())
}

/// Returns the length of the next response; `None` if it is incomplete.
fn frame_length(bytes: &[u8]) -> Result<Option<usize>> {
    let Some((length, rest)) = bytes.split_first_chunk::<4>() else {
        return Ok(None);
    };
    let length = u32::from_be_bytes(*length) as usize;
    if length > MAX_RESPONSE_BYTES {
        return Err(Error::UnexpectedResponse(format!(
            "a frame of {length} bytes"
        )));
    }
    Ok((rest.len() >= length).then_some(length))
}

fn parse_outcome(response: &[u8]) -> Result<Outcome> {
    match response {
        b"OK" => Ok(Outcome::Ok),
        _ if response.starts_with(b"E_UNAVAILABLE") => Ok(Outcome::Refused),
        _ => Err(unexpected_response(response)),
    }
}

fn unexpected_response(response: &[u8]) -> Error {
    Error::UnexpectedResponse(
        String::from_utf8_lossy(&response[..response.len().min(200)]).into_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn incomplete_responses_have_no_frame_length() {
        for (bytes, length) in [
            (&b""[..], None),
            (&[0, 0, 0], None),
            (&[0, 0, 0, 2, b'O'], None),
            (&[0, 0, 0, 2, b'O', b'K'], Some(2)),
            (&[0, 0, 0, 2, b'O', b'K', 0], Some(2)),
            (&[0, 0, 0, 0], Some(0)),
        ] {
            assert_eq!(frame_length(bytes).unwrap(), length, "{bytes:?}");
        }
        assert!(frame_length(&[255, 0, 0, 0]).is_err());
    }

    #[test]
    fn responses_are_parsed_into_outcomes() {
        assert_eq!(parse_outcome(b"OK").unwrap(), Outcome::Ok);
        assert_eq!(
            parse_outcome(b"E_UNAVAILABLE no quorum").unwrap(),
            Outcome::Refused
        );
        let error = parse_outcome(b"E_INVALID client must IDENTIFY").unwrap_err();
        assert!(error.to_string().contains("must IDENTIFY"), "{error}");
    }
}
