//! Uses the lookupds during a flood as nsqds, consumers and operators do, and keeps a real nsqd registering.
//!
//! The bystander has a thread of its own. On the flood's thread, it would measure its wait behind thousands of tasks.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::clients::http::{fetch_once, post_once};
use crate::clients::v1::Session;
use crate::error::{Error, Result};
use crate::load::Outcome;
use crate::targets::Target;
use crate::workloads::registry::count_producers;
use crate::workloads::workers::lookup_path;

/// The topic that only the real nsqd has.
pub(super) const NSQD_TOPIC: &str = "orders";

/// The pause before each REGISTER, and before each round of HTTP requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(250);

/// nsqd waits this long for `/channels`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// What the bystander has seen at all lookupds.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Observations {
    /// A REGISTER without a response counts with [`RESPONSE_TIMEOUT`].
    pub(super) slowest_register: Duration,
    pub(super) requests: u32,
    /// The requests that were refused, or got no response in time.
    pub(super) failures: u32,
    pub(super) lookups_with_nsqd: u32,
    pub(super) lookups_without_nsqd: u32,
}

pub(super) struct Bystander(JoinHandle<Result<Observations>>);

impl Bystander {
    /// Returns once it has a session at each lookupd. It then starts requests for `duration`.
    pub(super) async fn start(target: &Target, nsqd: SocketAddr, duration: Duration) -> Bystander {
        let lookupds = Vec::from_iter(
            target
                .members
                .iter()
                .map(|member| (member.tcp, member.http)),
        );
        let (connecting, connected) = oneshot::channel::<()>();
        let observe = async move {
            let run = Arc::new(Run {
                deadline: Instant::now() + duration,
                seen: Mutex::default(),
            });
            let mut tasks = JoinSet::new();
            for (tcp, http) in lookupds {
                tasks.spawn(run.clone().register(Session::open(tcp, "localhost").await?));
                tasks.spawn(run.clone().query(http));
            }
            tasks.spawn(run.clone().create_channels(nsqd));
            drop(connecting);
            tasks.join_all().await;
            Ok(*run.seen.lock())
        };
        let thread = spawn_blocking(|| {
            let runtime = Builder::new_current_thread().enable_all().build();
            runtime
                .map_err(Error::io("start the bystander"))?
                .block_on(observe)
        });
        // After an error, the sender is dropped too, and `finish` reports it.
        let _ = connected.await;
        Bystander(thread)
    }

    pub(super) async fn finish(self) -> Result<Observations> {
        self.0
            .await
            .map_err(|error| Error::io("the bystander")(error.into()))?
    }
}

/// The state that the bystander's tasks share.
struct Run {
    deadline: Instant,
    seen: Mutex<Observations>,
}

impl Run {
    /// Pauses, and returns a name that the task has not used yet; `None` after the deadline.
    async fn next_name(&self) -> Option<String> {
        sleep(REQUEST_INTERVAL).await;
        let remaining = self.deadline.checked_duration_since(Instant::now())?;
        Some(format!("bystander-{}", remaining.as_micros()))
    }

    async fn register(self: Arc<Self>, mut session: Session) {
        while let Some(topic) = self.next_name().await {
            let (line, sent_at) = (format!("REGISTER {topic} channel"), Instant::now());
            let outcome = self.request("REGISTER", session.command(&line)).await;
            if outcome == Some(Outcome::Refused) {
                self.record_failure("REGISTER", "E_UNAVAILABLE");
            }
            let mut seen = self.seen.lock();
            seen.slowest_register = seen.slowest_register.max(sent_at.elapsed());
            if outcome.is_none() {
                seen.slowest_register = RESPONSE_TIMEOUT;
                // A late response would pass for that of the next command.
                return;
            }
        }
    }

    async fn query(self: Arc<Self>, lookupd: SocketAddr) {
        let (lookup, channels) = (
            lookup_path(NSQD_TOPIC),
            format!("/channels?topic={NSQD_TOPIC}"),
        );
        while let Some(topic) = self.next_name().await {
            let create = format!("/topic/create?topic={topic}");
            let (listing, ..) = tokio::join!(
                self.http_request(&lookup, fetch_once(lookupd, &lookup)),
                self.http_request(&channels, fetch_once(lookupd, &channels)),
                self.http_request(&create, post_once(lookupd, &create)),
            );
            match listing.as_deref().map(count_producers) {
                Some(0) => self.seen.lock().lookups_without_nsqd += 1,
                Some(_) => self.seen.lock().lookups_with_nsqd += 1,
                None => {}
            }
        }
    }

    /// An idle nsqd would send only a PING every 15 seconds, and so might not notice a slow lookupd.
    async fn create_channels(self: Arc<Self>, nsqd: SocketAddr) {
        while let Some(channel) = self.next_name().await {
            let path = format!("/channel/create?topic={NSQD_TOPIC}&channel={channel}");
            if !matches!(
                timeout(RESPONSE_TIMEOUT, post_once(nsqd, &path)).await,
                Ok(Ok((200, _)))
            ) {
                eprintln!("  the real nsqd has not created a channel");
            }
        }
    }

    /// Returns the body of a successful response.
    async fn http_request(
        &self,
        path: &str,
        response: impl Future<Output = Result<(u16, Vec<u8>)>>,
    ) -> Option<Vec<u8>> {
        let (status, body) = self.request(path, response).await?;
        if status != 200 {
            self.record_failure(
                path,
                &format!("{status} {}", String::from_utf8_lossy(&body)),
            );
            return None;
        }
        Some(body)
    }

    /// Counts a request, and returns its response if that arrives in time.
    async fn request<T>(&self, what: &str, response: impl Future<Output = Result<T>>) -> Option<T> {
        self.seen.lock().requests += 1;
        match timeout(RESPONSE_TIMEOUT, response).await {
            Ok(Ok(response)) => return Some(response),
            Ok(Err(error)) => self.record_failure(what, &error.to_string()),
            Err(_) => self.record_failure(what, "no response in time"),
        }
        None
    }

    fn record_failure(&self, what: &str, reason: &str) {
        eprintln!("  the bystander's {what} failed: {reason}");
        self.seen.lock().failures += 1;
    }
}
