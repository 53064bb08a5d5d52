//! Simulates nsqds with several connections: two to one member, or one to each.

use std::io::{self, ErrorKind, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Instant;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::DEADLINE;
use super::history::Write;
use super::listing::Listing;
use super::load::{Ended, PATIENCE, PAUSE, item};
use super::nsqd::{Nsqd, identify_bytes};
use super::run::{Ports, Presence, Run};

/// One connection to a member, and the topics registered there.
struct Path<'a> {
    at: Ports,
    session: Option<Nsqd>,
    /// Held from the first session until the nsqd quits, because its registrations may be recorded all that time.
    presence: Option<Presence<'a>>,
    /// The [`Run::ends_of`] count at the start of the session.
    ends: u64,
    has: Vec<bool>,
}

/// An nsqd with several connections. Its `broadcast_address` and port are the same on all of them.
pub struct ManyPaths<'a> {
    run: &'a Run,
    pub host: String,
    topics: Vec<String>,
    listings: Vec<Listing>,
    /// Topics whose listing no longer depends on further commands.
    settled: Vec<bool>,
    paths: Vec<Path<'a>>,
}

impl<'a> ManyPaths<'a> {
    pub fn new(run: &'a Run, host: String, at: &[Ports], topics: &[&str]) -> Self {
        for topic in topics {
            run.watch(topic, &host, None);
        }
        let path = |at: &Ports| Path {
            at: *at,
            session: None,
            presence: None,
            ends: 0,
            has: vec![false; topics.len()],
        };
        ManyPaths {
            run,
            host,
            topics: topics.iter().map(ToString::to_string).collect(),
            listings: vec![Listing::new(at.len()); topics.len()],
            settled: vec![false; topics.len()],
            paths: at.iter().map(path).collect(),
        }
    }

    pub fn is_open(&self, path: usize) -> bool {
        self.paths[path].session.is_some()
    }

    /// Whether the session is open and its member has not restarted.
    pub fn is_alive(&self, path: usize) -> bool {
        let path = &self.paths[path];
        path.session.is_some() && self.run.ends_of(path.at.member) == path.ends
    }

    /// Whether the nsqd is certainly listed for the topic.
    pub fn is_held(&self, topic: usize) -> bool {
        self.listings[topic].is_held()
    }

    /// Whether the claim of some session is unknown.
    pub fn is_in_doubt(&self, topic: usize) -> bool {
        self.listings[topic].is_in_doubt()
    }

    /// Records the final write of the topic's listing. Later changes of sessions no longer affect the topic's history.
    pub fn settle(&mut self, topic: usize, write: Write) {
        self.note(topic, vec![write]);
        self.settled[topic] = true;
    }

    fn note(&self, topic: usize, writes: Vec<Write>) {
        if self.settled[topic] {
            return;
        }
        let item = item(&self.topics[topic], &self.host);
        for write in writes {
            self.run.note_write(&item, write);
        }
    }

    /// Changes whether the nsqd wants the topic on this path, without sending a command.
    pub fn want(&mut self, path: usize, topic: usize, wanted: bool) {
        self.paths[path].has[topic] = wanted;
    }

    /// Starts a session on this path if there is none, and registers its topics.
    pub fn connect(&mut self, path: usize) {
        if self.is_open(path) {
            return;
        }
        let at = self.paths[path].at;
        if self.paths[path].presence.is_none() {
            self.paths[path].presence = self.run.enter(at.member);
        }
        if self.paths[path].presence.is_none() {
            return;
        }
        let Ok(mut nsqd) = Nsqd::connect(at.tcp) else {
            return;
        };
        nsqd.set_patience(PATIENCE).unwrap();
        let ends = self.run.ends_of(at.member);
        // After a restart, the member keeps the registrations of all paths only until the first
        // path that reconnects has registered everything.
        for other in 0..self.paths.len() {
            let stale = self.paths[other].ends != ends || !self.is_open(other);
            if other != path && self.paths[other].at.member == at.member && stale {
                self.lose_claims(other);
            }
        }
        match nsqd.identify(&self.host) {
            Ok(answer) if answer.starts_with('{') => self.paths[path].session = Some(nsqd),
            _ => return self.lose_claims(path),
        }
        self.paths[path].ends = ends;
        for topic in 0..self.topics.len() {
            if self.paths[path].has[topic] && self.is_open(path) {
                self.tell(path, topic);
            }
        }
        for topic in 0..self.topics.len() {
            if !self.paths[path].has[topic] {
                let writes = self.listings[topic].lose(path, self.run.now());
                self.note(topic, writes);
            }
        }
        self.ping(path);
    }

    pub fn ping(&mut self, path: usize) {
        let session = self.paths[path].session.as_mut();
        if let Some(Err(error)) = session.map(|nsqd| nsqd.command("PING")) {
            self.lose(path, &error);
        }
    }

    /// Registers or unregisters the topic to match its state. Returns whether it was acknowledged.
    pub fn tell(&mut self, path: usize, topic: usize) -> bool {
        let listed = self.paths[path].has[topic];
        let began = self.run.now();
        let Some(answer) = self.say(path, topic, listed) else {
            return false;
        };
        let done = matches!(&answer, Ok(answer) if answer == "OK");
        let acknowledged = done.then(|| self.run.now());
        let listing = &mut self.listings[topic];
        let writes = if listed {
            listing.register(path, began, acknowledged)
        } else {
            listing.unregister(path, began, acknowledged)
        };
        self.note(topic, writes);
        if let Err(error) = answer {
            self.lose(path, &error);
        }
        done
    }

    /// Unregisters the topic on a path. Returns whether that was acknowledged. The caller records
    /// the effect on the listing.
    pub fn give_up(&mut self, path: usize, topic: usize) -> bool {
        match self.say(path, topic, false) {
            Some(Ok(answer)) => answer == "OK",
            Some(Err(error)) => {
                self.lose(path, &error);
                false
            }
            None => false,
        }
    }

    fn say(&mut self, path: usize, topic: usize, listed: bool) -> Option<io::Result<String>> {
        let verb = if listed { "REGISTER" } else { "UNREGISTER" };
        let line = format!("{verb} {}", self.topics[topic]);
        Some(self.paths[path].session.as_mut()?.command(&line))
    }

    /// Closes the session, and waits until its member has closed it as well.
    pub fn leave(&mut self, path: usize) {
        if let Some(nsqd) = self.paths[path].session.take() {
            self.lose_claims(path);
            nsqd.leave_patiently();
        }
    }

    /// Closes the session and drops the presence guard. The guard may outlive a session, while the member keeps the
    /// registrations for a reconnect.
    pub fn quit(&mut self, path: usize) {
        if let Some(_presence) = self.paths[path].presence.take() {
            self.lose_claims(path);
            let session = self.paths[path].session.take();
            session.into_iter().for_each(Nsqd::leave_patiently);
        }
    }

    /// Starts a session if there is none, and registers or unregisters every topic. Returns whether
    /// everything was acknowledged.
    pub fn say_all(&mut self, path: usize) -> bool {
        self.connect(path);
        (0..self.topics.len()).all(|topic| self.tell(path, topic))
    }

    /// Returns the final registrations on all paths, with the sessions.
    pub fn into_ended(self) -> Ended {
        let has = |topic: usize| self.paths.iter().any(|path| path.has[topic]);
        let topics = self.topics.iter().enumerate();
        let has = topics.map(|(number, topic)| (topic.clone(), has(number)));
        Ended {
            has: has.collect(),
            host: self.host,
            _sessions: self
                .paths
                .into_iter()
                .filter_map(|path| path.session)
                .collect(),
        }
    }

    /// Simulates the exit of the nsqd's process, which closes all connections at the same time.
    pub fn end(&mut self) {
        for path in &mut self.paths {
            path.session = None;
        }
    }

    /// Handles a broken connection or a timeout. If the member's process has exited, the registrations stay.
    fn lose(&mut self, path: usize, error: &io::Error) {
        let gave_up = [ErrorKind::WouldBlock, ErrorKind::TimedOut].contains(&error.kind());
        if gave_up || self.is_alive(path) {
            self.leave(path)
        } else {
            self.paths[path].session = None
        }
    }

    fn lose_claims(&mut self, path: usize) {
        for topic in 0..self.topics.len() {
            let writes = self.listings[topic].lose(path, self.run.now());
            self.note(topic, writes);
        }
    }
}

/// Runs an nsqd with two connections to one member, or two nsqds with one address. They register
/// and unregister topics independently, reconnect, and sometimes the IDENTIFY of an abandoned
/// connection arrives late.
pub fn two_paths(run: &Run, at: Ports, seed: u64) -> Ended {
    let mut random = StdRng::seed_from_u64(seed ^ ((at.member as u64) << 44));
    let host = format!("d{}", at.member);
    run.settle(at.member, &host);
    let topics = ["paths-0", "paths-1", "paths-2"];
    let mut nsqd = ManyPaths::new(run, host, &[at, at], &topics);
    let mut abandoned: Option<TcpStream> = None;
    while !run.is_over() {
        std::thread::sleep(PAUSE);
        if run.is_held(at.member) {
            (0..2).for_each(|path| nsqd.quit(path));
            continue;
        }
        let path = random.random_range(0..2);
        let topic = random.random_range(0..topics.len());
        match random.random_range(0..100) {
            _ if !nsqd.is_open(path) => nsqd.connect(path),
            0..2 => nsqd.leave(path),
            2..5 => nsqd.ping(path),
            5..7 => abandoned = TcpStream::connect(("127.0.0.1", at.tcp)).ok(),
            7..10 => {
                if let Some(stream) = abandoned.take() {
                    arrive_late(stream, &nsqd, path);
                }
            }
            _ => {
                let wanted = !nsqd.paths[path].has[topic];
                nsqd.want(path, topic, wanted);
                nsqd.tell(path, topic);
            }
        }
    }
    let started = Instant::now();
    while started.elapsed() < DEADLINE && !(0..2).all(|path| nsqd.say_all(path)) {
        std::thread::sleep(PAUSE);
    }
    nsqd.into_ended()
}

/// Delivers the delayed data of an abandoned connection: IDENTIFY, a topic that the nsqd still has,
/// and the close.
fn arrive_late(mut stream: TcpStream, nsqd: &ManyPaths<'_>, path: usize) {
    let mut bytes = b"  V1".to_vec();
    bytes.extend(identify_bytes(&nsqd.host));
    let has = nsqd.paths[path].has.iter().position(|has| *has);
    if let Some(topic) = has.filter(|topic| nsqd.is_alive(path) && nsqd.is_held(*topic)) {
        bytes.extend(format!("REGISTER {}\n", nsqd.topics[topic]).bytes());
    }
    let sent = stream.write_all(&bytes);
    if sent.is_ok() && stream.shutdown(Shutdown::Write).is_ok() {
        Nsqd::over(stream).leave_patiently();
    }
}
