//! Imitates the queues and the HTTP interface of an nsqd, which registers its names at its members.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlookupd_test_kit::nsqd::{Channel, Topic};
use serde_json::{Value, json};

use super::member::Member;
use super::mock_http;
use super::nsqd::FakeNsqd;

/// Longer than a command waits for an nsqd to identify itself.
const HANG_TIME: Duration = Duration::from_millis(2_200);

/// Sees the path of each request first, and may respond instead of the nsqd.
type Interceptor = dyn FnMut(&str, &mut State) -> Option<(u16, String)> + Send;

pub struct ImitatedNsqd {
    /// With the TCP port.
    pub address: String,
    pub http_port: u16,
    state: Arc<Mutex<State>>,
    _listener: TcpListener,
    _server: mock_http::Server,
}

#[derive(Default)]
pub struct State {
    pub topics: BTreeMap<String, Topic>,
    pub lookupds: Vec<String>,
    /// The method and path of each request.
    pub requests: Vec<String>,
    /// The headers and the query of the last request.
    pub headers: Vec<String>,
    pub query: String,
    /// Whether a deletion has removed messages or consumers.
    pub has_lost_something: bool,
    pub has_seen_token: bool,
    pub sessions: Vec<FakeNsqd>,
    interceptor: Option<Box<Interceptor>>,
}

impl ImitatedNsqd {
    /// Starts an nsqd with these names, such as `orders` or `orders/billing`, and waits until they are committed.
    pub fn start(member: &Member, names: &[&str]) -> ImitatedNsqd {
        let nsqd = ImitatedNsqd::start_at(member.tcp_port, names);
        member.wait_until_committed();
        nsqd
    }

    /// Like [`start`](Self::start), but only this member is sure to know the names afterwards.
    pub fn start_at(member_port: u16, names: &[&str]) -> ImitatedNsqd {
        ImitatedNsqd::start_as(member_port, None, names)
    }

    /// Starts another nsqd that announces this one's address, so that nobody can reach it.
    pub fn start_twin(&self, member: &Member, names: &[&str]) -> ImitatedNsqd {
        let twin = ImitatedNsqd::start_as(member.tcp_port, Some(self), names);
        member.wait_until_committed();
        twin
    }

    fn start_as(member_port: u16, twin: Option<&ImitatedNsqd>, names: &[&str]) -> ImitatedNsqd {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        let server = mock_http::Server::start(move |method, target, headers| {
            let mut state = shared.lock();
            state.has_seen_token |= headers.iter().any(|header| header.contains("Bearer"));
            state.headers = headers.to_vec();
            state.respond(method, target, address.port())
        });
        let (address, http_port) = twin.map_or((address, server.port), |twin| {
            (twin.address.parse().unwrap(), twin.http_port)
        });
        state.lock().sessions = vec![FakeNsqd::announce(member_port, address.port(), http_port)];
        state.lock().lookupds = vec![format!("127.0.0.1:{member_port}")];
        for name in names {
            let (topic, channel) = name.split_once('/').unwrap_or((name, ""));
            state.lock().create(topic, channel);
        }
        ImitatedNsqd {
            address: address.to_string(),
            http_port,
            state,
            _listener: listener,
            _server: server,
        }
    }

    /// Opens a new session, and registers all channels again.
    pub fn reconnect(&self, member: &Member) {
        let session = self.greet(member);
        self.state().sessions = vec![session];
    }

    /// Connects to a further member.
    pub fn add_lookupd(&self, member: &Member) {
        let session = self.greet(member);
        let mut state = self.state();
        state.sessions.push(session);
        state
            .lookupds
            .push(format!("127.0.0.1:{}", member.tcp_port));
    }

    fn greet(&self, member: &Member) -> FakeNsqd {
        let address: SocketAddr = self.address.parse().unwrap();
        let mut session = FakeNsqd::announce(member.tcp_port, address.port(), self.http_port);
        for (name, topic) in &self.state().topics {
            topic
                .channels
                .keys()
                .for_each(|channel| session.register_with_retry(name, channel));
        }
        member.wait_until_committed();
        session
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub fn intercept(
        &self,
        interceptor: impl FnMut(&str, &mut State) -> Option<(u16, String)> + Send + 'static,
    ) {
        self.state().interceptor = Some(Box::new(interceptor));
    }

    /// Lets every request time out.
    pub fn hang(&self) {
        self.intercept(|_, _| {
            std::thread::sleep(HANG_TIME);
            Some((0, String::new()))
        });
    }

    /// The queued messages, such as `orders=0 orders/billing=5`.
    pub fn depths(&self) -> String {
        let mut parts = Vec::new();
        for (name, topic) in &self.state().topics {
            parts.push(format!(
                "{name}={}{}",
                topic.depth,
                if topic.paused { " (paused)" } else { "" }
            ));
            parts.extend(
                topic
                    .channels
                    .iter()
                    .map(|(channel, queue)| format!("{name}/{channel}={}", queue.depth)),
            );
        }
        parts.join(" ")
    }

    pub fn was_changed(&self) -> bool {
        self.state()
            .requests
            .iter()
            .any(|request| !request.starts_with("GET"))
    }
}

impl State {
    /// Creates and registers a topic, and a channel unless its name is empty.
    pub fn create(&mut self, topic: &str, channel: &str) {
        let queues = self.topics.entry(topic.into()).or_default();
        if !channel.is_empty() {
            queues.create_channel(channel);
        }
        self.tell_member("REGISTER", topic, channel);
    }

    pub fn topic(&mut self, topic: &str) -> &mut Topic {
        self.topics.get_mut(topic).unwrap()
    }

    pub fn channel(&mut self, topic: &str, channel: &str) -> &mut Channel {
        self.topic(topic).channels.get_mut(channel).unwrap()
    }

    pub fn publish(&mut self, topic: &str, messages: u64) {
        self.topic(topic).publish(messages);
    }

    /// Closes its sessions for good.
    pub fn disconnect(&mut self) {
        self.sessions.clear();
    }

    fn tell_member(&mut self, verb: &str, topic: &str, channel: &str) {
        for session in &mut self.sessions {
            session.command_with_retry(format!("{verb} {topic} {channel}").trim_end());
        }
    }

    fn respond(&mut self, method: &str, target: &str, tcp_port: u16) -> (u16, String) {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        self.requests.push(format!("{method} {path}"));
        self.query = query.into();
        let mut interceptor = self.interceptor.take();
        let intercepted = interceptor
            .as_mut()
            .and_then(|intercept| intercept(path, self));
        self.interceptor = interceptor;
        let body = match (intercepted, path) {
            (Some(response), _) => return response,
            (None, "/info") => {
                json!({"version": "1.3.0", "broadcast_address": "127.0.0.1", "tcp_port": tcp_port})
            }
            (None, "/config/broadcast_tcp_port") => json!(tcp_port),
            (None, "/config/nsqlookupd_tcp_addresses") => json!(self.lookupds),
            (None, "/stats") => self.stats(),
            (None, _) => return self.change(path),
        };
        (200, body.to_string())
    }

    /// Carries out the last request, which has this path.
    pub fn change(&mut self, path: &str) -> (u16, String) {
        let query = self.query.clone();
        let params = BTreeMap::from_iter(form_urlencoded::parse(query.as_bytes()));
        let [topic, channel] =
            ["topic", "channel"].map(|name| params.get(name).map_or("", |value| value));
        if !self.topics.contains_key(topic) {
            return (404, r#"{"message":"TOPIC_NOT_FOUND"}"#.into());
        }
        if path.ends_with("/delete") {
            self.has_lost_something |=
                self.topics[topic].is_in_use(Some(channel).filter(|name| !name.is_empty()));
        }
        match path {
            "/channel/pause" => self.channel(topic, channel).paused = true,
            "/channel/unpause" => self.channel(topic, channel).paused = false,
            "/channel/create" => self.create(topic, channel),
            "/topic/pause" => self.topic(topic).set_paused(true),
            "/topic/unpause" => self.topic(topic).set_paused(false),
            "/channel/delete" => drop(self.topic(topic).channels.remove(channel)),
            "/topic/delete" => drop(self.topics.remove(topic)),
            _ => panic!("unexpected request for {path}"),
        }
        if path.ends_with("/delete") {
            self.tell_member("UNREGISTER", topic, channel);
        }
        (200, String::new())
    }

    pub fn stats(&self) -> Value {
        let topics = self.topics.iter().map(|(name, topic)| topic.stats(name));
        json!({"topics": Vec::from_iter(topics)})
    }
}
