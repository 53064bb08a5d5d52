//! Sends HTTP requests like a consumer or nsqadmin.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use super::WAIT_TIMEOUT;

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    pub head: String,
    /// The body as text. Use `bytes` for binary bodies.
    pub body: String,
    pub bytes: Vec<u8>,
}

impl Response {
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.body)
            .unwrap_or_else(|error| panic!("{error} in {:?}", self.body))
    }

    /// Returns the value of a header, whose name is case-insensitive.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then(|| value.trim())
        })
    }

    /// Returns the value of an integer metric in a response of /metrics, given its name and labels.
    pub fn metric(&self, name: &str) -> Option<u64> {
        let mut lines = self.body.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        Some(value.parse().unwrap())
    }

    /// Whether the response is marked as stale.
    pub fn is_stale(&self) -> bool {
        self.header("X-Raftlookupd-Consistency") == Some("stale")
    }
}

/// Sends a request. `None` if the connection fails.
pub fn request(port: u16, method: &str, target: &str) -> Option<Response> {
    Client::new(port).exchange(method, target, "", "close")
}

/// Sends a request with a body.
pub fn request_with_body(port: u16, method: &str, target: &str, body: &str) -> Option<Response> {
    Client::new(port).exchange(method, target, body, "close")
}

/// Sends a GET with a long timeout.
pub fn get_with_long_timeout(port: u16, target: &str) -> Option<Response> {
    request_with_long_timeout(port, "GET", target)
}

/// Sends a request with a long timeout.
pub fn request_with_long_timeout(port: u16, method: &str, target: &str) -> Option<Response> {
    let mut client = Client {
        timeout: WAIT_TIMEOUT,
        ..Client::new(port)
    };
    client.exchange(method, target, "", "close")
}

/// A client with a keep-alive connection.
pub struct Client {
    port: u16,
    timeout: Duration,
    stream: Option<BufReader<TcpStream>>,
}

impl Client {
    pub fn new(port: u16) -> Client {
        Client {
            port,
            timeout: Duration::from_secs(10),
            stream: None,
        }
    }

    /// Sends a GET, on a new connection if the old one fails.
    pub fn get(&mut self, target: &str) -> Option<Response> {
        let was_connected = self.stream.is_some();
        let response = self.exchange("GET", target, "", "keep-alive");
        if response.is_none() && was_connected {
            return self.exchange("GET", target, "", "keep-alive");
        }
        response
    }

    /// Sends a request. Like a command, repeats it with the member's token if the member names its file.
    fn exchange(
        &mut self,
        method: &str,
        target: &str,
        body: &str,
        connection: &str,
    ) -> Option<Response> {
        let response = self.exchange_once(method, target, body, connection, "")?;
        let Some(file) = response.header("X-Raftlookupd-Token-File") else {
            return Some(response);
        };
        let token = std::fs::read_to_string(file).ok()?;
        let header = format!("Authorization: Bearer {}\r\n", token.trim());
        self.exchange_once(method, target, body, connection, &header)
    }

    fn exchange_once(
        &mut self,
        method: &str,
        target: &str,
        body: &str,
        connection: &str,
        headers: &str,
    ) -> Option<Response> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => BufReader::new(connect(self.port, self.timeout)?),
        };
        let request = format!(
            "{method} {target} HTTP/1.1\r\nHost: test\r\nContent-Length: {}\r\n\
             Connection: {connection}\r\n{headers}\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(request.as_bytes()).ok()?;
        let response = read_response(&mut stream)?;
        self.stream = (connection == "keep-alive").then_some(stream);
        Some(response)
    }
}

fn connect(port: u16, timeout: Duration) -> Option<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_nodelay(true).ok()?;
    stream.set_read_timeout(Some(timeout)).ok()?;
    Some(stream)
}

/// Reads a response; `None` if the connection ends before the response does.
pub fn read_response(stream: &mut impl BufRead) -> Option<Response> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).ok()? == 0 {
            return None;
        }
    }
    let mut response = Response {
        status: head.split(' ').nth(1)?.parse().ok()?,
        head: head.trim_end().to_string(),
        body: String::new(),
        bytes: Vec::new(),
    };
    // nsqd and nsqadmin send more than 2 KiB in chunks.
    let body = if response.header("Transfer-Encoding") == Some("chunked") {
        read_chunks(stream)?
    } else {
        let length = response.header("Content-Length");
        let length = length.expect("responses are expected with their length");
        let mut body = vec![0; length.parse().ok()?];
        stream.read_exact(&mut body).ok()?;
        body
    };
    response.body = String::from_utf8_lossy(&body).into_owned();
    response.bytes = body;
    Some(response)
}

/// Reads a body in chunked encoding; `None` if it is incomplete.
pub fn read_chunks(stream: &mut impl BufRead) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let mut line = String::new();
        stream.read_line(&mut line).ok()?;
        let length = usize::from_str_radix(line.trim_end(), 16).ok()?;
        let mut chunk = vec![0; length + "\r\n".len()];
        stream.read_exact(&mut chunk).ok()?;
        if length == 0 {
            return Some(body);
        }
        body.extend(&chunk[..length]);
    }
}
