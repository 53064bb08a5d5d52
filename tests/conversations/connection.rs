//! Drives one connection of a conversation, V1 or HTTP.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::read_chunks;

pub struct Connection {
    input: BufReader<Socket>,
    /// The last sent bytes, if they were one command.
    pub last_command: Option<Vec<u8>>,
    /// Sent repeatedly during an `eventually`.
    pub repeated_command: Option<Vec<u8>>,
    /// The last request was a HEAD, so its response has no body.
    is_head_request: bool,
}

/// A stream that reads a reset as its end. A server causes a reset by closing a connection with unread data.
struct Socket(TcpStream);

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        match self.0.read(buffer) {
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(0),
            result => result,
        }
    }
}

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpResponse {
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.headers.iter();
        let found = headers.find(|(key, _)| key == name);
        found.map(|(_, value)| value.as_str())
    }
}

impl Connection {
    pub fn open(port: u16) -> Result<Connection, String> {
        let open = || {
            let stream = TcpStream::connect(("127.0.0.1", port))?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            Ok(stream)
        };
        let stream = open().map_err(|error: std::io::Error| error.to_string())?;
        Ok(Connection {
            input: BufReader::new(Socket(stream)),
            last_command: None,
            repeated_command: None,
            is_head_request: false,
        })
    }

    fn stream(&self) -> &TcpStream {
        &self.input.get_ref().0
    }

    /// Returns the connection's remote address as seen by the server.
    pub fn remote_address(&self) -> String {
        let address = self.stream().local_addr();
        address.map_or_else(|error| error.to_string(), |address| address.to_string())
    }

    /// Sends bytes. If the server has closed the connection, reading the next response reports it.
    pub fn send(&mut self, bytes: &[u8]) {
        self.is_head_request = bytes.starts_with(b"HEAD ");
        let _ = self.stream().write_all(bytes);
    }

    pub fn send_command(&mut self, bytes: &[u8]) {
        self.send(bytes);
        self.last_command = Some(bytes.to_vec());
    }

    /// Closes the sending side.
    pub fn shutdown_write(&mut self) {
        let _ = self.stream().shutdown(Shutdown::Write);
    }

    /// Resets the connection.
    pub fn reset(self) {
        let socket = socket2::SockRef::from(self.stream());
        let _ = socket.set_linger(Some(Duration::ZERO));
    }

    /// Reads until the server closes the connection.
    pub fn read_to_end(&mut self) -> Result<Vec<u8>, String> {
        self.read_up_to(u64::MAX)
    }

    /// Reads the next V1 response; `None` if the connection is closed instead.
    pub fn read_v1_response(&mut self) -> Result<Option<Vec<u8>>, String> {
        let Some(length) = self.take(4)? else {
            return Ok(None);
        };
        let length = length
            .iter()
            .fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        match self.take(length)? {
            Some(body) => Ok(Some(body)),
            None => Err(format!("an answer of {length} bytes is cut off")),
        }
    }

    /// Reads the next HTTP response.
    pub fn read_http_response(&mut self) -> Result<HttpResponse, String> {
        loop {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                if self.input.read_until(b'\n', &mut head).map_err(no_answer)? == 0 {
                    return Err(format!("closed after \"{}\"", head.escape_ascii()));
                }
            }
            let mut response = parse_head(String::from_utf8_lossy(&head).trim_end())?;
            // Skip 100 Continue, which precedes the final response.
            if response.status >= 200 {
                response.body = self.read_body(&response)?;
                return Ok(response);
            }
        }
    }

    fn read_body(&mut self, head: &HttpResponse) -> Result<Vec<u8>, String> {
        if self.is_head_request {
            return Ok(Vec::new());
        }
        if head.header("transfer-encoding") == Some("chunked") {
            return read_chunks(&mut self.input).ok_or("a chunk is cut off or malformed".into());
        }
        match head.header("content-length").map(str::parse) {
            Some(Ok(length)) => Ok(self.take(length)?.ok_or("the body is cut off")?),
            Some(Err(_)) => Err("a bad Content-Length".into()),
            None => self.read_to_end(),
        }
    }

    /// Takes this many bytes; `None` if the connection is closed before the first one.
    fn take(&mut self, count: usize) -> Result<Option<Vec<u8>>, String> {
        let bytes = self.read_up_to(count as u64)?;
        match bytes.len() {
            length if length == count => Ok(Some(bytes)),
            0 => Ok(None),
            length => Err(format!("closed after {length} of {count} bytes")),
        }
    }

    fn read_up_to(&mut self, limit: u64) -> Result<Vec<u8>, String> {
        let (mut input, mut bytes) = (self.input.by_ref().take(limit), Vec::new());
        input.read_to_end(&mut bytes).map_err(no_answer)?;
        Ok(bytes)
    }
}

fn no_answer(error: std::io::Error) -> String {
    format!("no answer: {error}")
}

fn parse_head(head: &str) -> Result<HttpResponse, String> {
    let mut lines = head.split("\r\n");
    let status = lines
        .next()
        .and_then(|line| line.split(' ').nth(1))
        .and_then(|status| status.parse().ok());
    let headers = lines.map(|line| {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        (name.to_ascii_lowercase(), value.trim().to_string())
    });
    Ok(HttpResponse {
        status: status.ok_or(format!("no status: {head:?}"))?,
        headers: headers.collect(),
        body: Vec::new(),
    })
}
