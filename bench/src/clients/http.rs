//! Sends HTTP/1.1 requests over a keep-alive connection, one at a time, and parses the responses.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::clients::connect;
use crate::error::{Error, Result};

/// Most responses fit into one read.
const READ: usize = 64 * 1024;

/// A connection to one member.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    input: Box<[u8]>,
    response: Response,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Connection> {
        let stream = connect(address).await?;
        Ok(Connection {
            stream,
            input: vec![0; READ].into(),
            response: Response::new(),
        })
    }

    /// Sends a request built by [`get`], and reads the response without keeping its body.
    pub(crate) async fn send(&mut self, request: &[u8]) -> Result<&Response> {
        self.exchange(request, false).await
    }

    async fn exchange(&mut self, request: &[u8], keep_body: bool) -> Result<&Response> {
        self.stream
            .write_all(request)
            .await
            .map_err(Error::io("send a request"))?;
        self.response.begin(keep_body);
        loop {
            let count = self
                .stream
                .read(&mut self.input)
                .await
                .map_err(Error::io("read a response"))?;
            if count == 0 {
                return Err(Error::Closed);
            }
            if self.response.feed(&self.input[..count])? {
                return Ok(&self.response);
            }
        }
    }
}

/// Builds a POST request without a body.
pub(crate) fn post(target: &str) -> Vec<u8> {
    format!("POST {target} HTTP/1.1\r\nHost: bench\r\nContent-Length: 0\r\n\r\n").into_bytes()
}

/// Builds a GET request.
pub(crate) fn get(target: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nHost: bench\r\n\r\n").into_bytes()
}

/// Sends a GET request on a new connection, for requests that are not measured.
pub(crate) async fn fetch_once(address: SocketAddr, target: &str) -> Result<(u16, Vec<u8>)> {
    send_once(address, &get(target)).await
}

/// Sends one request on a new connection.
pub(crate) async fn send_once(address: SocketAddr, request: &[u8]) -> Result<(u16, Vec<u8>)> {
    let mut connection = Connection::open(address).await?;
    let response = connection.exchange(request, true).await?;
    Ok((response.status(), response.body().to_vec()))
}

/// The head of a lookup response has about two hundred bytes.
const LONGEST_HEAD: usize = 16 * 1024;

/// How far a response has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Head,
    /// This many bytes of the body are missing.
    Length(u64),
    ChunkSize,
    /// This many bytes of the chunk and its line end are missing.
    Chunk(u64),
    /// The line end after the last chunk.
    Trailer,
    Done,
}

/// A response parser, which is reused for the next response on the connection.
#[derive(Debug)]
pub(crate) struct Response {
    state: State,
    status: u16,
    stale: bool,
    /// Unparsed input: an incomplete head or chunk size.
    pending: Vec<u8>,
    body_length: u64,
    body: Option<Vec<u8>>,
}

impl Response {
    /// Creates a parser that only counts the bytes of bodies.
    fn new() -> Self {
        Response {
            state: State::Head,
            status: 0,
            stale: false,
            pending: Vec::new(),
            body_length: 0,
            body: None,
        }
    }

    /// Starts the next response, and optionally keeps its body.
    fn begin(&mut self, keep_body: bool) {
        self.state = State::Head;
        self.status = 0;
        self.stale = false;
        self.pending.clear();
        self.body_length = 0;
        self.body = keep_body.then(Vec::new);
    }

    pub(crate) fn status(&self) -> u16 {
        self.status
    }

    /// Whether raftlookupd marked the response as stale.
    pub(crate) fn is_stale(&self) -> bool {
        self.stale
    }

    /// The length of the decoded body, in bytes.
    pub(crate) fn body_length(&self) -> u64 {
        self.body_length
    }

    /// The body, if it was kept.
    fn body(&self) -> &[u8] {
        self.body.as_deref().unwrap_or_default()
    }

    /// Parses received bytes. Returns whether the response is complete.
    fn feed(&mut self, mut bytes: &[u8]) -> Result<bool> {
        while !bytes.is_empty() {
            bytes = match self.state {
                State::Head => self.head(bytes)?,
                State::Length(left) => self.data(bytes, left, State::Length, State::Done),
                State::Chunk(left) => self.chunk(bytes, left),
                State::ChunkSize => self.chunk_size(bytes)?,
                State::Trailer => self.trailer(bytes)?,
                State::Done => return Err(bad("bytes after the end of the response")),
            };
        }
        Ok(self.state == State::Done)
    }

    fn head<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        let known = self.pending.len();
        let whole: &[u8] = if known == 0 {
            bytes
        } else {
            self.pending.extend_from_slice(bytes);
            &self.pending
        };
        let parsed = response
            .parse(whole)
            .map_err(|error| bad(&error.to_string()))?;
        let httparse::Status::Complete(end) = parsed else {
            if whole.len() > LONGEST_HEAD {
                return Err(bad("headers that exceed the size limit"));
            }
            if known == 0 {
                self.pending.extend_from_slice(bytes);
            }
            return Ok(&[]);
        };
        self.status = response.code.unwrap_or_default();
        let mut state = State::Length(0);
        for header in response.headers {
            if header.name.eq_ignore_ascii_case("content-length") {
                let length = std::str::from_utf8(header.value)
                    .ok()
                    .and_then(|length| length.trim().parse().ok());
                state = State::Length(length.ok_or_else(|| bad("an invalid Content-Length"))?);
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                state = State::ChunkSize;
            } else if header
                .name
                .eq_ignore_ascii_case("x-raftlookupd-consistency")
            {
                self.stale = header.value == b"stale";
            }
        }
        self.state = match state {
            State::Length(0) => State::Done,
            state => state,
        };
        self.pending.clear();
        Ok(&bytes[end - known..])
    }

    fn chunk_size<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        let known = self.pending.len();
        self.pending
            .extend_from_slice(&bytes[..bytes.len().min(32)]);
        match httparse::parse_chunk_size(&self.pending) {
            Ok(httparse::Status::Complete((end, size))) => {
                self.pending.clear();
                self.state = match size {
                    0 => State::Trailer,
                    size => State::Chunk(size.saturating_add(2)),
                };
                Ok(&bytes[end - known..])
            }
            // Incomplete, unless it is longer than any chunk size.
            Ok(httparse::Status::Partial) if bytes.len() <= 32 => Ok(&[]),
            _ => Err(bad("an invalid chunk size")),
        }
    }

    fn chunk<'a>(&mut self, bytes: &'a [u8], left: u64) -> &'a [u8] {
        // The last two bytes are the line end, which is not part of the body.
        if left > 2 {
            let behind = |left| State::Chunk(left + 2);
            return self.data(bytes, left - 2, behind, State::Chunk(2));
        }
        self.state = match left {
            2 => State::Chunk(1),
            _ => State::ChunkSize,
        };
        &bytes[1..]
    }

    /// Consumes up to `remaining` bytes of the body.
    fn data<'a>(
        &mut self,
        bytes: &'a [u8],
        left: u64,
        more: impl Fn(u64) -> State,
        finished: State,
    ) -> &'a [u8] {
        let taken = usize::try_from(left).map_or(bytes.len(), |left| left.min(bytes.len()));
        let (data, rest) = bytes.split_at(taken);
        self.body_length += data.len() as u64;
        if let Some(body) = &mut self.body {
            body.extend_from_slice(data);
        }
        let left = left - data.len() as u64;
        self.state = if left == 0 { finished } else { more(left) };
        rest
    }

    fn trailer<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        self.pending.push(bytes[0]);
        match self.pending.as_slice() {
            b"\r" => {}
            b"\r\n" => self.state = State::Done,
            _ => return Err(bad("a trailer after the last chunk")),
        }
        Ok(&bytes[1..])
    }
}

fn bad(what: &str) -> Error {
    Error::Answer(what.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &[u8] = b"HTTP/1.1 200 OK\r\nX: y\r\ncontent-length: 5\r\n\r\nhello";
    const EMPTY: &[u8] = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
    const CHUNKED: &[u8] =
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n";
    const STALE: &[u8] = b"HTTP/1.1 200 OK\r\nX-Raftlookupd-Consistency: stale\r\n\
        Content-Length: 5\r\n\r\nhello";

    /// Feeds a response in pieces of this size.
    fn read(bytes: &[u8], piece: usize) -> (u16, bool, String) {
        let mut response = Response::new();
        response.begin(true);
        let pieces: Vec<&[u8]> = bytes.chunks(piece).collect();
        for (number, part) in pieces.iter().enumerate() {
            let done = response.feed(part).unwrap();
            assert_eq!(done, number + 1 == pieces.len(), "piece {number}");
        }
        assert_eq!(response.body_length(), response.body().len() as u64);
        let body = String::from_utf8(response.body().to_vec()).unwrap();
        (response.status(), response.is_stale(), body)
    }

    #[test]
    fn responses_are_parsed_in_pieces_of_any_size() {
        for piece in [1, 2, 3, 7, 40, 4096] {
            assert_eq!(read(PLAIN, piece), (200, false, "hello".into()));
            assert_eq!(read(EMPTY, piece), (404, false, String::new()));
            assert_eq!(read(CHUNKED, piece), (200, false, "hello".into()));
            assert_eq!(read(STALE, piece), (200, true, "hello".into()));
        }
    }

    #[test]
    fn a_large_chunk_is_counted() {
        let body = vec![b'x'; 100_000];
        let mut bytes = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n186a0\r\n".to_vec();
        bytes.extend_from_slice(&body);
        bytes.extend_from_slice(b"\r\n0\r\n\r\n");
        let mut response = Response::new();
        response.begin(false);
        for piece in bytes.chunks(4096) {
            response.feed(piece).unwrap();
        }
        assert_eq!(response.body_length(), 100_000);
        assert!(response.body().is_empty());
    }

    #[test]
    fn invalid_responses_are_errors() {
        for bytes in [
            &b"  V1"[..],
            b"HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n",
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\nsurplus",
        ] {
            let mut response = Response::new();
            response.begin(false);
            let text = String::from_utf8_lossy(bytes);
            assert!(response.feed(bytes).is_err(), "{text}");
        }
    }
}
