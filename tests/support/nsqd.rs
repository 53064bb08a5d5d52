//! Simulates an nsqd's V1 sessions over real sockets.

use std::io::{ErrorKind, Read, Result, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::faults::workload::NSQD_COMMAND_TIMEOUT;
use super::timing::assert_within;
use super::{WAIT_TIMEOUT, back_off, mock_http, wait_until};

/// The HTTP port that simulated nsqds announce, at which every request gets 404. Members visit this port for their
/// repairs, so it must not be 4151, where a developer's own nsqd may be listening.
pub fn nsqd_http_port() -> u16 {
    static PORT: LazyLock<u16> = LazyLock::new(|| mock_http::serve(|_, _| (404, String::new())));
    *PORT
}

/// Returns the HTTP address of the simulated nsqd on this host.
pub fn nsqd_http_address(host: &str) -> String {
    format!("{host}:{}", nsqd_http_port())
}

/// Returns the target of the request that tombstones the simulated nsqd on this host.
pub fn tombstone_target(topic: &str, host: &str) -> String {
    format!(
        "/topic/tombstone?topic={topic}&node={}",
        nsqd_http_address(host)
    )
}

/// A session of a simulated nsqd.
pub struct FakeNsqd {
    stream: TcpStream,
}

impl FakeNsqd {
    /// Connects, and identifies as an nsqd with these ports on 127.0.0.1, for tests of commands that visit it.
    pub fn announce(port: u16, tcp_port: u16, http_port: u16) -> FakeNsqd {
        FakeNsqd::announce_host(port, "127.0.0.1", tcp_port, http_port)
    }

    pub fn announce_host(port: u16, host: &str, tcp_port: u16, http_port: u16) -> FakeNsqd {
        FakeNsqd::try_announce(port, host, tcp_port, http_port).unwrap()
    }

    pub fn try_announce(port: u16, host: &str, tcp_port: u16, http_port: u16) -> Result<FakeNsqd> {
        let body = format!(
            r#"{{"broadcast_address":"{host}","hostname":"h1","tcp_port":{tcp_port},"http_port":{http_port},"version":"1.3.0"}}"#
        );
        let length = u32::try_from(body.len()).unwrap().to_be_bytes();
        let mut nsqd = FakeNsqd::connect(port)?;
        nsqd.send(&[b"IDENTIFY\n", &length[..], body.as_bytes()].concat())?;
        nsqd.read_response()?;
        Ok(nsqd)
    }

    /// Connects and sends the magic.
    pub fn connect(port: u16) -> Result<FakeNsqd> {
        let mut stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"  V1")?;
        Ok(FakeNsqd { stream })
    }

    /// Sets the timeout for responses.
    pub fn set_timeout(&self, timeout: Duration) -> Result<()> {
        self.stream.set_read_timeout(Some(timeout))
    }

    /// Whether the member has left the connection open. Sends nothing.
    pub fn is_open(&self) -> bool {
        self.stream.set_nonblocking(true).unwrap();
        let peeked = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).unwrap();
        peeked.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    }

    /// Creates a session on an existing connection.
    pub fn from_stream(stream: TcpStream) -> FakeNsqd {
        FakeNsqd { stream }
    }

    /// Connects and identifies as an nsqd on this host.
    pub fn connect_and_identify(port: u16, host: &str) -> Result<FakeNsqd> {
        let mut nsqd = FakeNsqd::connect(port)?;
        let response = nsqd.identify(host)?;
        assert!(
            response.starts_with('{'),
            "IDENTIFY was answered {response}"
        );
        Ok(nsqd)
    }

    pub fn identify(&mut self, host: &str) -> Result<String> {
        self.stream.write_all(&identify_bytes(host))?;
        self.read_response()
    }

    /// Sends a command and waits for the response.
    pub fn command(&mut self, line: &str) -> Result<String> {
        self.send(format!("{line}\n").as_bytes())?;
        self.read_response()
    }

    pub fn register(&mut self, topic: &str, channel: &str) -> Result<String> {
        self.command(&register_line(topic, channel))
    }

    /// Registers until the response is `OK`, which by default does not mean that the registration is committed.
    pub fn register_with_retry(&mut self, topic: &str, channel: &str) {
        self.command_with_retry(&register_line(topic, channel));
    }

    /// Sends a command, and retries while the member has no quorum, which is not a failure on a busy machine.
    pub fn command_with_retry(&mut self, line: &str) {
        let started = Instant::now();
        wait_until(&format!("{line} gets OK"), || {
            match self.command(line).unwrap().as_str() {
                "OK" => true,
                response => {
                    assert!(response.starts_with("E_UNAVAILABLE"), "{response}");
                    back_off(started);
                    false
                }
            }
        });
    }

    /// Sends a REGISTER to a member that must already know that it cannot commit it.
    #[track_caller]
    pub fn register_unavailable(&mut self, topic: &str, channel: &str) {
        let response = self.register(topic, channel).unwrap();
        assert!(response.starts_with("E_UNAVAILABLE"), "{response}");
    }

    /// Repeats a REGISTER until the member knows that it cannot commit it. Until then, the response is `OK` by default.
    /// Every response must come before nsqd would give up.
    pub fn register_until_unavailable(&mut self, topic: &str, channel: &str) {
        let line = register_line(topic, channel);
        wait_until(&format!("{line} gets E_UNAVAILABLE"), || {
            let response =
                assert_within(NSQD_COMMAND_TIMEOUT, &line, || self.command(&line).unwrap());
            let is_unavailable = response.starts_with("E_UNAVAILABLE");
            assert!(is_unavailable || response == "OK", "{response}");
            is_unavailable
        });
    }

    /// Sends all commands at once, and returns those that got `E_UNAVAILABLE` instead of `OK`.
    pub fn pipeline(&mut self, lines: impl IntoIterator<Item = String>) -> Result<Vec<String>> {
        let lines = Vec::from_iter(lines);
        self.send((lines.join("\n") + "\n").as_bytes())?;
        let mut unavailable = Vec::new();
        for line in lines {
            let response = self.read_response()?;
            if response != "OK" {
                assert!(response.starts_with("E_UNAVAILABLE"), "{response}");
                unavailable.push(line);
            }
        }
        Ok(unavailable)
    }

    /// Like [`pipeline`](Self::pipeline), but sends only this many commands at once.
    pub fn pipeline_in_windows(&mut self, lines: &[String], depth: usize) -> Vec<String> {
        let send = |window: &[String]| self.pipeline(window.to_vec()).unwrap();
        lines.chunks(depth).flat_map(send).collect()
    }

    pub fn send(&mut self, bytes: &[u8]) -> Result<()> {
        self.stream.write_all(bytes)
    }

    /// Reads the body of the next response.
    pub fn read_response(&mut self) -> Result<String> {
        let mut length = [0; 4];
        self.stream.read_exact(&mut length)?;
        let mut body = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut body)?;
        String::from_utf8(body).map_err(|error| std::io::Error::new(ErrorKind::InvalidData, error))
    }

    /// Closes the session, and waits until the member has closed it as well.
    pub fn disconnect(mut self) {
        let _ = self.stream.shutdown(Shutdown::Write);
        let mut rest = Vec::new();
        let _ = self.stream.read_to_end(&mut rest);
    }

    /// Closes the session with a long timeout, because the member may be paused.
    pub fn disconnect_with_long_timeout(self) {
        let _ = self.set_timeout(WAIT_TIMEOUT);
        self.disconnect();
    }
}

/// Builds the IDENTIFY of an nsqd on this host.
pub fn identify_bytes(host: &str) -> Vec<u8> {
    let http_port = nsqd_http_port();
    let body = format!(
        r#"{{"broadcast_address":"{host}","hostname":"{host}","tcp_port":4150,"http_port":{http_port},"version":"1.3.0"}}"#
    );
    let mut bytes = b"IDENTIFY\n".to_vec();
    bytes.extend_from_slice(&(body.len() as u32).to_be_bytes());
    bytes.extend_from_slice(body.as_bytes());
    bytes
}

fn register_line(topic: &str, channel: &str) -> String {
    format!("REGISTER {topic} {channel}").trim_end().into()
}
