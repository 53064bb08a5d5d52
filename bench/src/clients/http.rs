//! Sends HTTP/1.1 requests over a keep-alive connection, one at a time, and parses the responses.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::clients::connect;
use crate::error::{Error, Result};

/// Most responses fit into one read.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// A connection to one member.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    input: Box<[u8]>,
    response: ResponseParser,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Connection> {
        let stream = connect(address).await?;
        Ok(Connection {
            stream,
            input: vec![0; READ_BUFFER_BYTES].into(),
            response: ResponseParser::new(),
        })
    }

    /// Sends a request built by [`get_request`], and reads the response without keeping its body.
    pub(crate) async fn send(&mut self, request: &[u8]) -> Result<&ResponseParser> {
        self.exchange(request, false).await
    }

    async fn exchange(&mut self, request: &[u8], keep_body: bool) -> Result<&ResponseParser> {
        self.stream
            .write_all(request)
            .await
            .map_err(Error::io("send a request"))?;
        self.response.reset(keep_body);
        loop {
            let count = self
                .stream
                .read(&mut self.input)
                .await
                .map_err(Error::io("read a response"))?;
            if count == 0 {
                return Err(Error::ConnectionClosed);
            }
            if self.response.feed(&self.input[..count])? {
                return Ok(&self.response);
            }
        }
    }
}

/// Builds a POST request without a body.
pub(crate) fn post_request(target: &str) -> Vec<u8> {
    format!("POST {target} HTTP/1.1\r\nHost: bench\r\nContent-Length: 0\r\n\r\n").into_bytes()
}

/// Builds a GET request.
pub(crate) fn get_request(target: &str) -> Vec<u8> {
    format!("GET {target} HTTP/1.1\r\nHost: bench\r\n\r\n").into_bytes()
}

/// Sends a GET request on a new connection, for requests that are not measured.
pub(crate) async fn fetch_once(address: SocketAddr, target: &str) -> Result<(u16, Vec<u8>)> {
    send_once(address, &get_request(target)).await
}

/// Sends one request on a new connection.
pub(crate) async fn send_once(address: SocketAddr, request: &[u8]) -> Result<(u16, Vec<u8>)> {
    let mut connection = Connection::open(address).await?;
    let response = connection.exchange(request, true).await?;
    Ok((response.status(), response.body().to_vec()))
}

/// The head of a lookup response has about two hundred bytes.
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// How far a response has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParseState {
    Head,
    /// This many bytes of the body are missing.
    Body(u64),
    ChunkSize,
    /// This many bytes of the chunk and its line end are missing.
    Chunk(u64),
    /// The line end after the last chunk.
    Trailer,
    Done,
}

/// A response parser, which is reused for the next response on the connection.
#[derive(Debug)]
pub(crate) struct ResponseParser {
    state: ParseState,
    status: u16,
    is_stale: bool,
    /// Unparsed input: an incomplete head or chunk size.
    unparsed: Vec<u8>,
    body_length: u64,
    body: Option<Vec<u8>>,
}

impl ResponseParser {
    /// Creates a parser that only counts the bytes of bodies.
    fn new() -> Self {
        ResponseParser {
            state: ParseState::Head,
            status: 0,
            is_stale: false,
            unparsed: Vec::new(),
            body_length: 0,
            body: None,
        }
    }

    /// Starts the next response, and optionally keeps its body.
    fn reset(&mut self, keep_body: bool) {
        self.state = ParseState::Head;
        self.status = 0;
        self.is_stale = false;
        self.unparsed.clear();
        self.body_length = 0;
        self.body = keep_body.then(Vec::new);
    }

    pub(crate) fn status(&self) -> u16 {
        self.status
    }

    /// Whether raftlookupd marked the response as stale.
    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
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
                ParseState::Head => self.parse_head(bytes)?,
                ParseState::Body(remaining) => {
                    self.consume_body(bytes, remaining, ParseState::Body, ParseState::Done)
                }
                ParseState::Chunk(remaining) => self.parse_chunk(bytes, remaining),
                ParseState::ChunkSize => self.parse_chunk_size(bytes)?,
                ParseState::Trailer => self.parse_trailer(bytes)?,
                ParseState::Done => {
                    return Err(invalid_response("bytes after the end of the response"));
                }
            };
        }
        Ok(self.state == ParseState::Done)
    }

    fn parse_head<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        let buffered_len = self.unparsed.len();
        let head_bytes: &[u8] = if buffered_len == 0 {
            bytes
        } else {
            self.unparsed.extend_from_slice(bytes);
            &self.unparsed
        };
        let parsed = response
            .parse(head_bytes)
            .map_err(|error| invalid_response(&error.to_string()))?;
        let httparse::Status::Complete(end) = parsed else {
            if head_bytes.len() > MAX_HEAD_BYTES {
                return Err(invalid_response("headers that exceed the size limit"));
            }
            if buffered_len == 0 {
                self.unparsed.extend_from_slice(bytes);
            }
            return Ok(&[]);
        };
        self.status = response.code.unwrap_or_default();
        let mut state = ParseState::Body(0);
        for header in response.headers {
            if header.name.eq_ignore_ascii_case("content-length") {
                let length = std::str::from_utf8(header.value)
                    .ok()
                    .and_then(|length| length.trim().parse().ok());
                state = ParseState::Body(
                    length.ok_or_else(|| invalid_response("an invalid Content-Length"))?,
                );
            } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                state = ParseState::ChunkSize;
            } else if header
                .name
                .eq_ignore_ascii_case("x-raftlookupd-consistency")
            {
                self.is_stale = header.value == b"stale";
            }
        }
        self.state = match state {
            ParseState::Body(0) => ParseState::Done,
            state => state,
        };
        self.unparsed.clear();
        Ok(&bytes[end - buffered_len..])
    }

    fn parse_chunk_size<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        let buffered_len = self.unparsed.len();
        self.unparsed
            .extend_from_slice(&bytes[..bytes.len().min(32)]);
        match httparse::parse_chunk_size(&self.unparsed) {
            Ok(httparse::Status::Complete((end, size))) => {
                self.unparsed.clear();
                self.state = match size {
                    0 => ParseState::Trailer,
                    size => ParseState::Chunk(size.saturating_add(2)),
                };
                Ok(&bytes[end - buffered_len..])
            }
            // Incomplete, unless it is longer than any chunk size.
            Ok(httparse::Status::Partial) if bytes.len() <= 32 => Ok(&[]),
            _ => Err(invalid_response("an invalid chunk size")),
        }
    }

    fn parse_chunk<'a>(&mut self, bytes: &'a [u8], remaining: u64) -> &'a [u8] {
        // The last two bytes are the line end, which is not part of the body.
        if remaining > 2 {
            let in_chunk = |remaining| ParseState::Chunk(remaining + 2);
            return self.consume_body(bytes, remaining - 2, in_chunk, ParseState::Chunk(2));
        }
        self.state = match remaining {
            2 => ParseState::Chunk(1),
            _ => ParseState::ChunkSize,
        };
        &bytes[1..]
    }

    /// Consumes up to `remaining` bytes of the body.
    fn consume_body<'a>(
        &mut self,
        bytes: &'a [u8],
        remaining: u64,
        incomplete_state: impl Fn(u64) -> ParseState,
        complete_state: ParseState,
    ) -> &'a [u8] {
        let len =
            usize::try_from(remaining).map_or(bytes.len(), |remaining| remaining.min(bytes.len()));
        let (data, rest) = bytes.split_at(len);
        self.body_length += data.len() as u64;
        if let Some(body) = &mut self.body {
            body.extend_from_slice(data);
        }
        let remaining = remaining - data.len() as u64;
        self.state = if remaining == 0 {
            complete_state
        } else {
            incomplete_state(remaining)
        };
        rest
    }

    fn parse_trailer<'a>(&mut self, bytes: &'a [u8]) -> Result<&'a [u8]> {
        self.unparsed.push(bytes[0]);
        match self.unparsed.as_slice() {
            b"\r" => {}
            b"\r\n" => self.state = ParseState::Done,
            _ => return Err(invalid_response("a trailer after the last chunk")),
        }
        Ok(&bytes[1..])
    }
}

fn invalid_response(what: &str) -> Error {
    Error::UnexpectedResponse(what.into())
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
    fn parse_in_pieces(bytes: &[u8], piece: usize) -> (u16, bool, String) {
        let mut response = ResponseParser::new();
        response.reset(true);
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
            assert_eq!(parse_in_pieces(PLAIN, piece), (200, false, "hello".into()));
            assert_eq!(parse_in_pieces(EMPTY, piece), (404, false, String::new()));
            assert_eq!(
                parse_in_pieces(CHUNKED, piece),
                (200, false, "hello".into())
            );
            assert_eq!(parse_in_pieces(STALE, piece), (200, true, "hello".into()));
        }
    }

    #[test]
    fn a_large_chunk_is_counted() {
        let body = vec![b'x'; 100_000];
        let mut bytes = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n186a0\r\n".to_vec();
        bytes.extend_from_slice(&body);
        bytes.extend_from_slice(b"\r\n0\r\n\r\n");
        let mut response = ResponseParser::new();
        response.reset(false);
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
            let mut response = ResponseParser::new();
            response.reset(false);
            let text = String::from_utf8_lossy(bytes);
            assert!(response.feed(bytes).is_err(), "{text}");
        }
    }
}
