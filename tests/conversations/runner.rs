//! Runs a conversation step by step.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::connection::{Connection, HttpResponse};
use crate::json::Json;
use crate::retries::Retries;
use crate::script::{
    BodyPattern, ConnectMode, Conversation, ExpectedResponse, ProgramStep, Request, SendAction,
    Step, When, encode_identify,
};
use crate::servers::{Ports, Process, ServerKind};
use crate::support::nsqd::nsqd_http_port;
use crate::support::{WAIT_TIMEOUT, back_off};
use crate::text::{RemoteAddresses, TextPattern};

/// Interval between the attempts of an `eventually`.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The shortest time for which a member waits for a commit, at `/channels`. After it, a response may lack the change,
/// and a command may get `E_UNAVAILABLE`.
const MIN_COMMIT_WAIT: Duration = Duration::from_millis(400);

pub struct ConversationRunner<'a> {
    kind: &'a ServerKind,
    ports: Vec<Ports>,
    retries: &'a Retries,
    /// The member that the nsqds connect to, and the one that received the last HTTP request.
    tcp_member: usize,
    last_http_member: usize,
    connections: BTreeMap<String, Connection>,
    remotes: RemoteAddresses,
    program: Option<Process>,
    /// The start of the previous step.
    previous_step_start: Instant,
    started_at: Instant,
    /// When the nsqds began to send the latest series of commands, and whether a request or a wait has ended that series.
    commands_began_at: Instant,
    has_requested_since: bool,
    /// Whether the conversation failed after steps that were so slow that a timeout may have expired during them.
    pub is_inconclusive: bool,
}

impl<'a> ConversationRunner<'a> {
    /// Starts a conversation. In a cluster, the nsqds connect to a different member in each
    /// conversation.
    pub fn new(
        server_kind: &'a ServerKind,
        ports: Vec<Ports>,
        retries: &'a Retries,
        number: usize,
    ) -> ConversationRunner<'a> {
        ConversationRunner {
            kind: server_kind,
            ports,
            retries,
            tcp_member: number,
            last_http_member: number,
            connections: BTreeMap::new(),
            remotes: RemoteAddresses::new(),
            program: None,
            previous_step_start: Instant::now(),
            started_at: Instant::now(),
            commands_began_at: Instant::now(),
            has_requested_since: false,
            is_inconclusive: false,
        }
    }

    /// Runs the conversation. The error names the line of the script and the difference.
    pub fn run(&mut self, conversation: &Conversation) -> Result<(), String> {
        for (line, step) in &conversation.steps {
            let started = Instant::now();
            let result = self.run_step(step);
            let may_lack_commit = match (step, &result) {
                (Step::ExpectV1(..), Err(error)) => error.contains("E_UNAVAILABLE"),
                (Step::Request(_, When::Now, _), Err(_)) => true,
                _ => false,
            };
            // A member that does not wait for the commit at all responds sooner than this, and so still fails.
            self.is_inconclusive |=
                may_lack_commit && self.commands_began_at.elapsed() >= MIN_COMMIT_WAIT;
            self.has_requested_since |= matches!(step, Step::Request(..) | Step::Wait(_));
            result.map_err(|error| format!("{line}: {error}"))?;
            self.previous_step_start = started;
        }
        Ok(())
    }

    /// Empties the registry.
    pub fn clean_up(mut self) -> Result<(), String> {
        for connection in self.connections.values_mut() {
            connection.shutdown_write();
        }
        for connection in self.connections.values_mut() {
            connection.read_to_end()?;
        }
        self.connections.clear();
        if self.program.is_some() {
            return Ok(());
        }
        let topics = self.simple_request("GET", "/topics")?;
        let topics: serde_json::Value =
            serde_json::from_slice(&topics.body).map_err(|error| error.to_string())?;
        for topic in topics["topics"].as_array().into_iter().flatten() {
            let topic = topic.as_str().unwrap_or_default().replace('#', "%23");
            self.simple_request("POST", &format!("/topic/delete?topic={topic}"))?;
        }
        let started = Instant::now();
        // The server may notice a reset connection a little later.
        while self.simple_request("GET", "/debug")?.body != b"{}" {
            if started.elapsed() > WAIT_TIMEOUT {
                return Err("the registry does not become empty afterwards".into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn run_step(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Connect(name, connect_mode) => self.connect(name, connect_mode),
            Step::Send(name, action) => self.send(name, action),
            Step::ExpectV1(name, expected, times) => {
                (0..*times).try_for_each(|_| self.expect_v1_response(name, expected))
            }
            Step::ExpectClosed(name) => match &self.connection(name)?.read_to_end()?[..] {
                b"" => Ok(()),
                rest => Err(format!("not closed, but \"{}\"", rest.escape_ascii())),
            },
            Step::ExpectHttp(name, expected) => {
                let response = self.connection(name)?.read_http_response()?;
                self.check_response(expected, &response)
            }
            Step::Request(request, When::Now, expected) => {
                let response = self.request(request)?;
                self.check_response(expected, &response)
            }
            Step::Request(request, When::Eventually(not_before), expected) => {
                self.eventually(request, *not_before, expected)
            }
            Step::Wait(duration) => {
                std::thread::sleep(*duration);
                Ok(())
            }
            Step::Program(step) => self.run_program_step(step),
        }
    }

    fn connection(&mut self, name: &str) -> Result<&mut Connection, String> {
        let found = self.connections.get_mut(name);
        found.ok_or(format!("{name} is not connected"))
    }

    fn connect(&mut self, name: &str, connect_mode: &ConnectMode) -> Result<(), String> {
        let port = match connect_mode {
            ConnectMode::Http => self.next_http_port(),
            _ => self.ports[self.tcp_member % self.ports.len()].tcp,
        };
        let mut connection = Connection::open(port)?;
        self.remotes
            .insert(name.into(), connection.remote_address());
        if matches!(connect_mode, ConnectMode::Magic | ConnectMode::Nsqd(_)) {
            connection.send(b"  V1");
        }
        self.connections.insert(name.into(), connection);
        if let ConnectMode::Nsqd(host) = connect_mode {
            let http_port = nsqd_http_port();
            let body = format!(
                r#"{{"broadcast_address":"{host}","hostname":"{host}","tcp_port":4150,"http_port":{http_port},"version":"1.3.0"}}"#
            );
            let identify = encode_identify(body.as_bytes());
            self.send(name, &SendAction::Command(identify))?;
            let known = BodyPattern::Json(Json::parse_pattern(r#"{"tcp_port":<number>,...}"#)?);
            self.expect_v1_response(name, &known)?;
        }
        Ok(())
    }

    fn next_http_port(&mut self) -> u16 {
        self.last_http_member += 1;
        self.ports[self.last_http_member % self.ports.len()].http
    }

    fn send(&mut self, name: &str, action: &SendAction) -> Result<(), String> {
        if std::mem::take(&mut self.has_requested_since) {
            self.commands_began_at = Instant::now();
        }
        let connection = self.connection(name)?;
        connection.last_command = None;
        match action {
            SendAction::Command(bytes) => connection.send_command(bytes),
            SendAction::Bytes(bytes) => connection.send(bytes),
            SendAction::RepeatedCommand(bytes) => connection.repeated_command = Some(bytes.clone()),
            SendAction::ShutdownWrite => connection.shutdown_write(),
            SendAction::Close => {
                connection.shutdown_write();
                connection.read_to_end()?;
                self.connections.remove(name);
            }
            SendAction::Reset => {
                if let Some(connection) = self.connections.remove(name) {
                    connection.reset();
                }
            }
        }
        Ok(())
    }

    fn expect_v1_response(&mut self, name: &str, expected: &BodyPattern) -> Result<(), String> {
        let (started, mut was_retried) = (Instant::now(), false);
        loop {
            let connection = self.connection(name)?;
            let response = connection
                .read_v1_response()?
                .ok_or("the connection is closed instead")?;
            // On a busy machine, this happens now and then.
            if response.starts_with(b"E_UNAVAILABLE")
                && started.elapsed() < WAIT_TIMEOUT
                && let Some(command) = connection.last_command.clone()
            {
                back_off(started);
                connection.send(&command);
                was_retried = true;
                continue;
            }
            // Pipelined commands are not repeated, so they do not count.
            if connection.last_command.is_some() {
                self.retries.record("V1", was_retried);
            }
            return if self.matches(expected, &response) {
                Ok(())
            } else {
                Err(format!("answered \"{}\"", response.escape_ascii()))
            };
        }
    }

    fn matches(&self, expected: &BodyPattern, actual: &[u8]) -> bool {
        match expected {
            BodyPattern::Text(text) => text.matches(actual, &self.remotes),
            BodyPattern::Json(json) => std::str::from_utf8(actual)
                .ok()
                .and_then(|actual| Json::parse(actual).ok())
                .is_some_and(|actual| json.matches(&actual, &self.remotes)),
        }
    }

    fn simple_request(&mut self, method: &str, target: &str) -> Result<HttpResponse, String> {
        self.request(&Request {
            method: method.into(),
            target: target.into(),
            headers: Vec::new(),
            body: Vec::new(),
        })
    }

    /// Sends a request, and retries if the member has no quorum, which happens now and then on a busy
    /// machine.
    fn request(&mut self, request: &Request) -> Result<HttpResponse, String> {
        let (started, mut was_retried) = (Instant::now(), false);
        loop {
            let response = self.exchange(request)?;
            let stale = response.header("x-raftlookupd-consistency") == Some("stale");
            let should_retry = stale || matches!(response.status, 503 | 504);
            if !should_retry || started.elapsed() > WAIT_TIMEOUT {
                self.retries.record(&request.method, was_retried);
                return Ok(response);
            }
            back_off(started);
            was_retried = true;
        }
    }

    /// Sends a request. Like a command, repeats it with the member's token if the member names its file.
    fn exchange(&mut self, request: &Request) -> Result<HttpResponse, String> {
        let (method, target, body) = (&request.method, &request.target, &request.body);
        let mut head = format!("{method} {target} HTTP/1.1\r\nHost: lookupd\r\n");
        for header in &request.headers {
            head.push_str(&format!("{header}\r\n"));
        }
        if method == "POST" || !body.is_empty() {
            head.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        let port = self.next_http_port();
        let send = |head: &str| {
            let mut connection = Connection::open(port)?;
            connection.send(&[head.as_bytes(), b"\r\n", body].concat());
            connection.read_http_response()
        };
        let response = send(&head)?;
        let Some(file) = response.header("x-raftlookupd-token-file") else {
            return Ok(response);
        };
        let token = std::fs::read_to_string(file).map_err(|error| format!("{file}: {error}"))?;
        send(&format!("{head}Authorization: Bearer {}\r\n", token.trim()))
    }

    fn eventually(
        &mut self,
        request: &Request,
        not_before: Duration,
        expected: &ExpectedResponse,
    ) -> Result<(), String> {
        let (started, earliest) = (Instant::now(), self.previous_step_start + not_before);
        loop {
            for connection in self.connections.values_mut() {
                if let Some(command) = connection.repeated_command.clone() {
                    connection.send(&command);
                    connection.read_v1_response()?;
                }
            }
            let response = self.request(request)?;
            match self.check_response(expected, &response) {
                Ok(()) if Instant::now() < earliest => {
                    self.is_inconclusive = started > self.started_at + not_before;
                    return Err("too early".into());
                }
                Err(error) if started.elapsed() > WAIT_TIMEOUT => return Err(error),
                Ok(()) => return Ok(()),
                Err(_) => std::thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn check_response(
        &self,
        expected: &ExpectedResponse,
        actual: &HttpResponse,
    ) -> Result<(), String> {
        let compared = if actual.status != expected.status {
            Err("another status".to_string())
        } else if !self.matches(&expected.body, &actual.body) {
            Err("another body".to_string())
        } else {
            self.check_headers(expected, actual)
        };
        compared.map_err(|error| {
            let body = String::from_utf8_lossy(&actual.body);
            format!("{error}: {} {body}\n{:?}", actual.status, actual.headers)
        })
    }

    fn check_headers(
        &self,
        expected: &ExpectedResponse,
        actual: &HttpResponse,
    ) -> Result<(), String> {
        for (name, value) in &expected.headers {
            let found = actual.header(name).ok_or(format!("no header {name}"))?;
            if !value.matches(found.as_bytes(), &self.remotes) {
                return Err(format!("another {name}"));
            }
        }
        let ours = |name: &str| name.starts_with("x-raftlookupd-");
        let named = |name: &str| expected.headers.iter().any(|(key, _)| key == name);
        let mut names = actual.headers.iter().map(|(name, _)| name.as_str());
        let surplus = names.find(|name| {
            let unexpected = expected.forbids_other_headers && !named(name) && !ours(name);
            unexpected || expected.absent_headers.iter().any(|absent| absent == name)
        });
        surplus.map_or(Ok(()), |name| Err(format!("a header {name}")))
    }

    fn run_program_step(&mut self, step: &ProgramStep) -> Result<(), String> {
        if let ProgramStep::Start {
            flags,
            file,
            keeps_running,
        } = step
        {
            let process = Process::start(self.kind, flags, file);
            if *keeps_running {
                process.wait_ready();
                self.ports = vec![process.ports];
            }
            self.program = Some(process);
            return Ok(());
        }
        let program = self.program.as_mut().ok_or("no program was started")?;
        match step {
            ProgramStep::Start { .. } => {}
            ProgramStep::Restart => program.restart(),
            ProgramStep::Signal(name) => program.signal(name),
            ProgramStep::ExpectExit(code) => {
                let (actual, printed) = (program.wait_for_exit(), program.output("stderr"));
                if actual != Some(*code) {
                    return Err(format!("exit code {actual:?}: {printed}"));
                }
            }
            ProgramStep::ExpectLine(stream, line) => self.expect_output_line(stream, line)?,
            ProgramStep::ExpectNoOutput(stream) => {
                let printed = program.output(stream);
                if !printed.is_empty() {
                    return Err(format!("it printed {printed:?}"));
                }
            }
        }
        Ok(())
    }

    /// Waits for a printed line, which may appear a little after the response.
    fn expect_output_line(&mut self, stream: &str, line: &TextPattern) -> Result<(), String> {
        let started = Instant::now();
        let program = self.program.as_mut().ok_or("no program was started")?;
        loop {
            let is_over = program.has_exited() || started.elapsed() > WAIT_TIMEOUT;
            let printed = program.output(stream);
            let mut lines = printed.lines();
            if lines.any(|printed| line.matches(printed.as_bytes(), &self.remotes)) {
                return Ok(());
            }
            if is_over {
                return Err(format!("it printed {printed:?}"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
