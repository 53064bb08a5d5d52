//! Sends HTTP/1.1 requests over a keep-alive connection, one at a time, and parses the responses.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::clients::connect;
use crate::error::{Error, Result};

/// Most responses fit into one read.
const READ_BUFFER_BYTES: usize = 64 * 1024;

/// The head of a lookup response has about two hundred bytes, so it is rarely parsed in more than one step.
const HEAD_STEP_BYTES: usize = 512;

const MAX_HEAD_BYTES: usize = 16 * 1024;

const MAX_CHUNK_SIZE_LINE_BYTES: u64 = 32;

/// A connection to one member.
#[derive(Debug)]
pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Connection> {
        let stream = connect(address).await?;
        Ok(Connection(BufReader::with_capacity(
            READ_BUFFER_BYTES,
            stream,
        )))
    }

    /// Sends a request built by [`get_request`], and reads the response. Keeps the body only of an error.
    pub(crate) async fn send(&mut self, request: &[u8]) -> Result<Response> {
        self.exchange(request, false).await
    }

    async fn exchange(&mut self, request: &[u8], keep_body: bool) -> Result<Response> {
        let sent = self.0.write_all(request).await;
        sent.map_err(Error::io("send a request"))?;
        Response::read(&mut self.0, keep_body).await
    }
}

/// Builds a GET request, with the header that NSQ's clients send.
pub(crate) fn get_request(target: &str) -> Vec<u8> {
    format!(
        "GET {target} HTTP/1.1\r\nHost: bench\r\nAccept: application/vnd.nsq; version=1.0\r\n\r\n"
    )
    .into_bytes()
}

/// Sends a GET request on a new connection, for requests that are not measured.
pub(crate) async fn fetch_once(address: SocketAddr, target: &str) -> Result<(u16, Vec<u8>)> {
    send_once(address, &get_request(target)).await
}

/// Sends a POST request without a body on a new connection.
pub(crate) async fn post_once(address: SocketAddr, target: &str) -> Result<(u16, Vec<u8>)> {
    let request = format!("POST {target} HTTP/1.1\r\nHost: bench\r\nContent-Length: 0\r\n\r\n");
    send_once(address, request.as_bytes()).await
}

async fn send_once(address: SocketAddr, request: &[u8]) -> Result<(u16, Vec<u8>)> {
    let mut connection = Connection::open(address).await?;
    let response = connection.exchange(request, true).await?;
    Ok((response.status, response.body.unwrap_or_default()))
}

/// What the benchmark needs to know of a response.
#[derive(Debug, Default)]
pub(crate) struct Response {
    pub(crate) status: u16,
    /// Whether raftlookupd marked the response as stale.
    pub(crate) is_stale: bool,
    stale_reason: Option<String>,
    /// The length of the decoded body, in bytes.
    pub(crate) body_length: u64,
    is_chunked: bool,
    /// `None` if the body is only counted.
    body: Option<Vec<u8>>,
}

impl Response {
    /// The reason that the lookupd has given for a stale response or an error.
    pub(crate) fn reason(&self) -> String {
        if self.is_stale {
            return format!(
                "stale ({})",
                self.stale_reason.as_deref().unwrap_or("no reason given")
            );
        }
        let body = String::from_utf8_lossy(self.body.as_deref().unwrap_or_default());
        format!("{} {body}", self.status)
    }

    async fn read(
        input: &mut BufReader<impl AsyncRead + Unpin>,
        keep_body: bool,
    ) -> Result<Response> {
        let mut response = read_head(input).await?;
        response.body = (keep_body || response.status != 200).then(Vec::new);
        if response.is_chunked {
            response.read_chunks(input).await?;
        } else {
            response.read_body(input, response.body_length).await?;
        }
        if !input.buffer().is_empty() {
            return Err(invalid_response("bytes after the end of the response"));
        }
        Ok(response)
    }

    async fn read_chunks(&mut self, input: &mut (impl AsyncBufRead + Unpin)) -> Result<()> {
        loop {
            let mut line = Vec::new();
            let mut limited = input.take(MAX_CHUNK_SIZE_LINE_BYTES);
            limited
                .read_until(b'\n', &mut line)
                .await
                .map_err(read_error)?;
            if !line.ends_with(b"\n") && limited.limit() > 0 {
                return Err(Error::ConnectionClosed);
            }
            let Ok(httparse::Status::Complete((_, size))) = httparse::parse_chunk_size(&line)
            else {
                return Err(invalid_response("an invalid chunk size"));
            };
            self.read_body(input, size).await?;
            self.body_length += size;
            let mut line_end = [0; 2];
            input.read_exact(&mut line_end).await.map_err(read_error)?;
            if line_end != *b"\r\n" {
                return Err(invalid_response("a trailer, or a chunk without a line end"));
            }
            if size == 0 {
                return Ok(());
            }
        }
    }

    /// Reads this many bytes of the body.
    async fn read_body(
        &mut self,
        input: &mut (impl AsyncBufRead + Unpin),
        length: u64,
    ) -> Result<()> {
        let mut input = input.take(length);
        while input.limit() > 0 {
            let bytes = fill_buffer(&mut input).await?;
            if let Some(body) = &mut self.body {
                body.extend_from_slice(bytes);
            }
            let count = bytes.len();
            input.consume(count);
        }
        Ok(())
    }
}

async fn read_head(input: &mut (impl AsyncBufRead + Unpin)) -> Result<Response> {
    let mut head = Vec::new();
    while head.len() <= MAX_HEAD_BYTES {
        let start = head.len();
        let bytes = fill_buffer(input).await?;
        head.extend_from_slice(&bytes[..bytes.len().min(HEAD_STEP_BYTES)]);
        if let Some((response, end)) = parse_head(&head)? {
            input.consume(end - start);
            return Ok(response);
        }
        input.consume(head.len() - start);
    }
    Err(invalid_response("headers that exceed the size limit"))
}

/// Returns the response with the length of its head; `None` if the head is incomplete.
fn parse_head(bytes: &[u8]) -> Result<Option<(Response, usize)>> {
    let mut headers = [httparse::EMPTY_HEADER; 32];
    let mut head = httparse::Response::new(&mut headers);
    let parsed = head
        .parse(bytes)
        .map_err(|error| invalid_response(&error.to_string()))?;
    let httparse::Status::Complete(end) = parsed else {
        return Ok(None);
    };
    let mut response = Response {
        status: head.code.unwrap_or_default(),
        ..Response::default()
    };
    for header in head.headers {
        let is_named = |name| header.name.eq_ignore_ascii_case(name);
        if is_named("content-length") {
            let length = String::from_utf8_lossy(header.value).trim().parse();
            response.body_length =
                length.map_err(|_| invalid_response("an invalid Content-Length"))?;
        } else if is_named("transfer-encoding") {
            response.is_chunked = true;
        } else if is_named("x-raftlookupd-consistency") {
            response.is_stale = header.value == b"stale";
        } else if is_named("x-raftlookupd-stale-reason") {
            response.stale_reason = Some(String::from_utf8_lossy(header.value).into());
        }
    }
    Ok(Some((response, end)))
}

/// Returns at least one byte.
async fn fill_buffer(input: &mut (impl AsyncBufRead + Unpin)) -> Result<&[u8]> {
    match input.fill_buf().await.map_err(read_error)? {
        [] => Err(Error::ConnectionClosed),
        bytes => Ok(bytes),
    }
}

fn read_error(error: io::Error) -> Error {
    match error.kind() {
        ErrorKind::UnexpectedEof => Error::ConnectionClosed,
        _ => Error::io("read a response")(error),
    }
}

fn invalid_response(what: &str) -> Error {
    Error::UnexpectedResponse(what.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "HTTP/1.1 200 OK\r\nX: y\r\ncontent-length: 5\r\n\r\nhello";
    const EMPTY: &str = "HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n";
    const CHUNKED: &str =
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nhel\r\n2\r\nlo\r\n0\r\n\r\n";
    const STALE: &str = "HTTP/1.1 200 OK\r\nX-Raftlookupd-Consistency: stale\r\n\
        Content-Length: 5\r\n\r\nhello";

    /// Reads a response that arrives in pieces of this size.
    async fn read(text: &str, piece: usize, keep_body: bool) -> Result<Response> {
        let mut input = BufReader::with_capacity(piece, text.as_bytes());
        let response = Response::read(&mut input, keep_body).await?;
        assert!(input.get_ref().is_empty(), "the end was not read");
        Ok(response)
    }

    #[tokio::test]
    async fn responses_are_parsed_in_pieces_of_any_size() {
        for piece in [1, 2, 3, 7, 40, 4096] {
            for (text, status, is_stale, body) in [
                (PLAIN, 200, false, "hello"),
                (EMPTY, 404, false, ""),
                (CHUNKED, 200, false, "hello"),
                (STALE, 200, true, "hello"),
            ] {
                let response = read(text, piece, true).await.unwrap();
                assert_eq!((response.status, response.is_stale), (status, is_stale));
                assert_eq!(response.body_length, body.len() as u64);
                assert_eq!(response.body.unwrap(), body.as_bytes());
            }
        }
    }

    #[tokio::test]
    async fn a_large_chunk_is_counted() {
        let head = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
        let text = format!("{head}186a0\r\n{}\r\n0\r\n\r\n", "x".repeat(100_000));
        let response = read(&text, 4096, false).await.unwrap();
        assert_eq!((response.body_length, response.body), (100_000, None));
    }

    #[tokio::test]
    async fn invalid_responses_are_errors() {
        for text in [
            "  V1",
            "HTTP/1.1 200 OK\r\nContent-Length: many\r\n\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\nsurplus",
        ] {
            let error = read(text, 4096, false).await.unwrap_err();
            assert!(matches!(error, Error::UnexpectedResponse(_)), "{text}");
        }
    }

    #[tokio::test]
    async fn stale_and_refused_responses_keep_their_reasons() {
        let stale = STALE.replace("Content", "X-Raftlookupd-Stale-Reason: pending\r\nContent");
        let refused = PLAIN.replace("200 OK", "503 Service Unavailable");
        for (text, reason) in [(stale, "stale (pending)"), (refused, "503 hello")] {
            assert_eq!(read(&text, 4096, false).await.unwrap().reason(), reason);
        }
    }
}
