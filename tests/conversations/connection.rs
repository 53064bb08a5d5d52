//! Drives one connection of a conversation, V1 or HTTP.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::support::WAIT_TIMEOUT;

pub struct Connection {
    stream: TcpStream,
    /// Received, but not parsed yet.
    input: Vec<u8>,
    /// The last sent bytes, if they were one command.
    pub last_command: Option<Vec<u8>>,
    /// Sent repeatedly during an `eventually`.
    pub repeated_command: Option<Vec<u8>>,
    /// The last request was a HEAD, so its response has no body.
    is_head_request: bool,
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
            stream,
            input: Vec::new(),
            last_command: None,
            repeated_command: None,
            is_head_request: false,
        })
    }

    /// Returns the connection's remote address as seen by the server.
    pub fn remote_address(&self) -> String {
        let address = self.stream.local_addr();
        address.map_or_else(|error| error.to_string(), |address| address.to_string())
    }

    /// Sends bytes. If the server has closed the connection, reading the next response reports it.
    pub fn send(&mut self, bytes: &[u8]) {
        self.is_head_request = bytes.starts_with(b"HEAD ");
        let _ = self.stream.write_all(bytes);
    }

    pub fn send_command(&mut self, bytes: &[u8]) {
        self.send(bytes);
        self.last_command = Some(bytes.to_vec());
    }

    /// Closes the sending side.
    pub fn shutdown_write(&mut self) {
        let _ = self.stream.shutdown(Shutdown::Write);
    }

    /// Resets the connection.
    pub fn reset(self) {
        let socket = socket2::SockRef::from(&self.stream);
        let _ = socket.set_linger(Some(Duration::ZERO));
    }

    /// Reads until the server closes the connection.
    pub fn read_to_end(&mut self) -> Result<Vec<u8>, String> {
        while self.fill_buffer()? {}
        Ok(std::mem::take(&mut self.input))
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
            let head = self.take_until(b"\r\n\r\n")?;
            let head = String::from_utf8_lossy(&head).into_owned();
            let mut response = parse_head(&head)?;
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
            return self.read_chunks();
        }
        match head.header("content-length").map(str::parse) {
            Some(Ok(length)) => Ok(self.take(length)?.ok_or("the body is cut off")?),
            Some(Err(_)) => Err("a bad Content-Length".into()),
            None => self.read_to_end(),
        }
    }

    fn read_chunks(&mut self) -> Result<Vec<u8>, String> {
        let mut body = Vec::new();
        loop {
            let size = String::from_utf8_lossy(&self.take_until(b"\r\n")?).into_owned();
            let size =
                usize::from_str_radix(&size, 16).map_err(|_| format!("a chunk of {size}"))?;
            body.extend(self.take(size)?.ok_or("a chunk is cut off")?);
            self.take_until(b"\r\n")?;
            if size == 0 {
                return Ok(body);
            }
        }
    }

    /// Takes this many bytes; `None` if the connection is closed before the first one.
    fn take(&mut self, count: usize) -> Result<Option<Vec<u8>>, String> {
        while self.input.len() < count {
            if !self.fill_buffer()? {
                return match self.input.len() {
                    0 => Ok(None),
                    length => Err(format!("closed after {length} of {count} bytes")),
                };
            }
        }
        Ok(Some(self.input.drain(..count).collect()))
    }

    /// Takes the bytes up to this delimiter, without it.
    fn take_until(&mut self, delimiter: &[u8]) -> Result<Vec<u8>, String> {
        loop {
            let mut windows = self.input.windows(delimiter.len());
            if let Some(at) = windows.position(|window| window == delimiter) {
                let mut taken: Vec<u8> = self.input.drain(..at + delimiter.len()).collect();
                taken.truncate(at);
                return Ok(taken);
            }
            if !self.fill_buffer()? {
                let input = self.input.escape_ascii();
                return Err(format!("closed after \"{input}\""));
            }
        }
    }

    /// Reads more; false at the end of the connection.
    fn fill_buffer(&mut self) -> Result<bool, String> {
        let mut bytes = [0; 4096];
        match self.stream.read(&mut bytes) {
            Ok(0) => Ok(false),
            Ok(count) => {
                self.input.extend(&bytes[..count]);
                Ok(true)
            }
            // The server closed the connection with unread data from us.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => Ok(false),
            Err(error) => Err(format!("no answer: {error}")),
        }
    }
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
