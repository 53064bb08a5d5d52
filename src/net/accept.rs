//! Accepts connections for the V1 and HTTP interfaces, up to a limit that clients share fairly.
//!
//! `fair_share` (PURE) counts each client's connections, and decides which one to evict when the limit is reached.
//!
//! Most open files are reserved for nsqds, but consumers are usually far more. So HTTP borrows the slots that the V1
//! interface does not use, and gives one back for each new nsqd.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) use crate::net::fair_share::client_key;
use crate::net::fair_share::{AdmitDecision, ClientUsage, Eviction, FairShare};
use parking_lot::Mutex;
use raftlookupd_raft::{LogRateLimiter, Networks};
use rustix::io::Errno;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

/// Bounds the memory for connections, however many files may be open.
pub(crate) const MAX_CONNECTIONS_PER_INTERFACE: usize = 16_384;

/// Delay after an accept has failed because file descriptors or memory ran out.
const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(200);

/// Of consecutive accept errors, only one in this many is logged.
const ERRORS_PER_LOG_LINE: u64 = 50;

/// Holds a connection's slot, and keeps the accept loop from returning. Must be kept until the connection has ended.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    slot: Option<Slot>,
    _open: mpsc::Sender<()>,
}

impl ConnectionPermit {
    /// Resolves when another client needs the slot. The connection must then end soon.
    pub(crate) async fn evicted(&self) {
        match &self.slot {
            Some(slot) => slot.evicted().await,
            None => std::future::pending().await,
        }
    }

    /// Records that only a part of a request's head has arrived.
    pub(crate) fn mark_incomplete_head(&self) {
        if let Some(slot) = &self.slot {
            slot.mark_incomplete_head();
        }
    }

    /// Whether the connection would soon have to make room if it stayed open.
    pub(crate) fn is_near_limit(&self) -> bool {
        self.slot.as_ref().is_some_and(Slot::is_near_limit)
    }

    /// Records that a request is being served. Connections without a request are evicted first.
    pub(crate) fn mark_used(&self) {
        if let Some(slot) = &self.slot {
            slot.mark_used();
        }
    }

    /// Records that the last response is sent, so that the connection is the first to make room.
    pub(crate) fn mark_idle(&self) {
        if let Some(slot) = &self.slot {
            slot.mark_idle();
        }
    }

    /// Records that the connection ends with the response that is about to be sent.
    pub(crate) fn mark_closing(&self) {
        if let Some(slot) = &self.slot {
            slot.mark_closing();
        }
    }

    /// Whether a request is in progress.
    pub(crate) fn is_busy(&self) -> bool {
        self.slot.as_ref().is_some_and(Slot::is_busy)
    }

    /// Frees the slot, because the socket is closed.
    pub(crate) fn free(&mut self) {
        self.slot = None;
    }
}

/// Passes each connection to `serve`, which must keep the permit until the connection ends. Returns once `stop` is
/// cancelled and all connections have ended.
pub(crate) async fn accept_loop(
    interface: &'static str,
    listener: TcpListener,
    limiter: &ConnectionLimiter,
    stop: CancellationToken,
    mut serve: impl FnMut(TcpStream, SocketAddr, ConnectionPermit),
) {
    // Carries no messages; it closes when the last sender is dropped.
    let (open, mut all_ended) = mpsc::channel::<()>(1);
    let mut errors: u64 = 0;
    loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            accepted = accept_with_slot(&listener, limiter) => accepted,
        };
        match accepted {
            Ok(accepted) => {
                errors = 0;
                let Some((stream, remote, slot)) = accepted else {
                    continue;
                };
                let permit = ConnectionPermit {
                    slot: Some(slot),
                    _open: open.clone(),
                };
                serve(stream, remote, permit);
            }
            Err(error) if is_connection_error(&error) => {
                tracing::debug!(%error, "{interface}: a client left before it was accepted");
            }
            Err(error) => {
                if errors.is_multiple_of(ERRORS_PER_LOG_LINE) {
                    tracing::error!(%error, "{interface}: cannot accept connections");
                }
                errors += 1;
                tokio::time::sleep(ACCEPT_ERROR_BACKOFF).await;
            }
        }
    }
    drop(listener);
    drop(open);
    // Always `None`, because no message is sent.
    let _ = all_ended.recv().await;
}

/// Whether an accept error concerns only the new connection, so that the next one can be accepted at once.
fn is_connection_error(error: &io::Error) -> bool {
    // accept(2) lists them.
    match Errno::from_io_error(error) {
        #[cfg(target_os = "linux")]
        Some(Errno::NONET) => true,
        Some(
            Errno::CONNABORTED
            | Errno::PROTO
            | Errno::NOPROTOOPT
            | Errno::OPNOTSUPP
            | Errno::PERM
            | Errno::NETDOWN
            | Errno::NETUNREACH
            | Errno::HOSTDOWN
            | Errno::HOSTUNREACH,
        ) => true,
        _ => false,
    }
}

/// Waits for a connection, then for its slot. Returns `None` if the connection was refused, which closes it.
async fn accept_with_slot(
    listener: &TcpListener,
    limiter: &ConnectionLimiter,
) -> io::Result<Option<(TcpStream, SocketAddr, Slot)>> {
    let (stream, remote) = listener.accept().await?;
    // A dual-stack listener reports IPv4 addresses as ::ffff:10.0.0.1.
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    let slot = limiter.acquire(remote.ip()).await;
    Ok(slot.map(|slot| (stream, remote, slot)))
}

/// How often to yield to other tasks before a connection is refused. They may notice that the client has closed some of
/// its other connections.
const MAX_YIELDS: usize = 3;

/// At a full port, new connections wait for an idle one during at most half of each period. They wait one after the other,
/// so a flood could otherwise keep all other clients in the backlog.
const IDLE_WAIT_PERIOD: Duration = Duration::from_secs(1);

/// How many borrowed slots may still be in use by connections that were told to end.
const MAX_ENDING_CONNECTIONS: usize = 16;

/// What is left of the time for which new connections may wait for an idle one.
#[derive(Debug)]
struct IdleWaitBudget {
    period_start: Instant,
    spent: Duration,
}

impl IdleWaitBudget {
    fn remaining(&mut self, now: Instant) -> Duration {
        if now >= self.period_start + IDLE_WAIT_PERIOD {
            (self.period_start, self.spent) = (now, Duration::ZERO);
        }
        (IDLE_WAIT_PERIOD / 2).saturating_sub(self.spent)
    }
}

/// Limits the concurrent connections of an interface. Clones share the limit.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionLimiter(Arc<LimiterState>);

/// Which connections an interface accepts.
#[derive(Debug)]
pub(crate) struct LimiterConfig {
    /// The name of the interface in the log. In lower case, it is the prefix of the interface's flags.
    pub(crate) interface: &'static str,
    /// The limit for all clients together.
    pub(crate) max_connections: usize,
    /// `None` if one client may use all slots while no other client needs one.
    pub(crate) max_per_client: Option<usize>,
    /// The networks that may connect; `None` for all.
    pub(crate) allowlist: Option<Networks>,
    /// Whether connections become idle after each request, as HTTP's do. Otherwise, they are in use until they end.
    pub(crate) has_idle_connections: bool,
    /// The interface that may use the slots that are free here, in addition to its own.
    pub(crate) borrower: Option<ConnectionLimiter>,
}

#[derive(Debug)]
struct LimiterState {
    limits: LimiterConfig,
    fair_share: Mutex<FairShare<Arc<Notify>>>,
    /// Wakes the next waiting connection when another has ended, or has become idle.
    freed: Notify,
    /// Wakes the interface that waits for a slot which it has lent to this one.
    returned: Notify,
    idle_wait: Mutex<IdleWaitBudget>,
    evicted: AtomicU64,
    closed_idle: AtomicU64,
    refused: AtomicU64,
    not_allowed: AtomicU64,
    log_limiter: LogRateLimiter,
}

/// A connection's slot, which becomes free when this is dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    limiter: Arc<LimiterState>,
    client: IpAddr,
    connection_id: u64,
    evicted: Arc<Notify>,
    /// Whether the connection has had a request, and has not become idle since.
    is_busy: AtomicBool,
}

impl ConnectionLimiter {
    /// Creates a limiter without a per-client limit or an allowlist.
    pub(crate) fn new(interface: &'static str, max_connections: usize) -> ConnectionLimiter {
        ConnectionLimiter::with_config(LimiterConfig {
            interface,
            max_connections,
            max_per_client: None,
            allowlist: None,
            has_idle_connections: false,
            borrower: None,
        })
    }

    pub(crate) fn with_config(limits: LimiterConfig) -> ConnectionLimiter {
        let max_per_client = limits.max_per_client.unwrap_or(usize::MAX);
        let fair_share = FairShare::new(limits.max_connections, max_per_client);
        let state = LimiterState {
            limits,
            fair_share: Mutex::new(fair_share),
            freed: Notify::new(),
            returned: Notify::new(),
            idle_wait: Mutex::new(IdleWaitBudget {
                period_start: Instant::now(),
                spent: Duration::ZERO,
            }),
            evicted: AtomicU64::default(),
            closed_idle: AtomicU64::default(),
            refused: AtomicU64::default(),
            not_allowed: AtomicU64::default(),
            log_limiter: LogRateLimiter::default(),
        };
        state.lend_free_slots();
        ConnectionLimiter(Arc::new(state))
    }

    /// The current limit, which includes borrowed slots.
    pub(crate) fn limit(&self) -> usize {
        self.0.limit()
    }

    pub(crate) fn open_count(&self) -> usize {
        self.0.fair_share.lock().open_count()
    }

    /// The number of connections that were refused at a limit, or by the allowlist.
    pub(crate) fn count_refused(&self) -> u64 {
        self.0.refused.load(Ordering::Relaxed) + self.0.not_allowed.load(Ordering::Relaxed)
    }

    /// The numbers of displaced, refused, disallowed and closed idle connections, with their metric labels.
    pub(crate) fn denied_counts(&self) -> [(&'static str, u64); 4] {
        [
            ("displaced", self.0.evicted.load(Ordering::Relaxed)),
            ("refused", self.0.refused.load(Ordering::Relaxed)),
            ("not_allowed", self.0.not_allowed.load(Ordering::Relaxed)),
            ("idle", self.0.closed_idle.load(Ordering::Relaxed)),
        ]
    }

    /// Acquires a slot, for which another connection may have to make room. Returns `None` if none does, or if the client
    /// is not on the allowlist.
    pub(crate) async fn acquire(&self, address: IpAddr) -> Option<Slot> {
        if !self.0.check_allowlist(address) {
            return None;
        }
        let (client, evicted) = (client_key(address), Arc::new(Notify::new()));
        let has_idle_connections = self.0.limits.has_idle_connections;
        let mut yields_left = MAX_YIELDS;
        let mut spares_requests = has_idle_connections;
        let connection_id = loop {
            let decide = if spares_requests {
                FairShare::admit_sparing_requests
            } else {
                FairShare::admit
            };
            let decision = decide(
                &mut self.0.fair_share.lock(),
                client,
                evicted.clone(),
                Instant::now(),
            );
            match decision {
                AdmitDecision::Admitted(connection_id) => break Some(connection_id),
                AdmitDecision::Refused(_) if yields_left > 0 => {
                    yields_left -= 1;
                    tokio::task::yield_now().await;
                }
                AdmitDecision::Refused(heaviest) => {
                    self.0.record_refused(heaviest);
                    break None;
                }
                // Most requests end within milliseconds, so a burst of them is no reason to refuse or evict anybody.
                AdmitDecision::Full if spares_requests => {
                    spares_requests = self.0.wait_for_idle().await;
                }
                AdmitDecision::Full if has_idle_connections => {
                    self.0.refused.fetch_add(1, Ordering::Relaxed);
                    self.0.log_full("are refused");
                    break None;
                }
                AdmitDecision::Full => {
                    self.0.log_full("wait");
                    self.0.freed.notified().await;
                }
                // `Notify` stores a permit, so a slot that was freed in the meantime is not missed.
                AdmitDecision::Evict(eviction) => {
                    self.0.signal_eviction(eviction);
                    self.0.freed.notified().await;
                }
                AdmitDecision::WaitForEviction => self.0.freed.notified().await,
            }
        };
        // HTTP and HTTPS share the slots: the other listener may be waiting for the same eviction.
        self.0.freed.notify_one();
        let slot = self.new_slot(client, connection_id?, evicted);
        if let Some(borrower) = &self.0.limits.borrower {
            self.0.lend_free_slots();
            borrower.0.return_excess().await;
        }
        Some(slot)
    }

    /// Like [`Self::acquire`], but does not wait or check the allowlist. The limit may be exceeded until the evicted
    /// connection has ended.
    pub(crate) fn try_acquire(&self, address: IpAddr) -> Option<Slot> {
        let (client, evicted) = (client_key(address), Arc::new(Notify::new()));
        let (mut fair_share, now) = (self.0.fair_share.lock(), Instant::now());
        let decision = match fair_share.admit(client, evicted.clone(), now) {
            AdmitDecision::WaitForEviction => fair_share.evict_for(client, now),
            decision => decision,
        };
        drop(fair_share);
        let connection_id = match decision {
            AdmitDecision::Admitted(connection_id) => connection_id,
            AdmitDecision::Evict(eviction) => {
                self.0.signal_eviction(eviction);
                self.0.fair_share.lock().add(client, evicted.clone(), now)
            }
            AdmitDecision::Refused(heaviest) => {
                self.0.record_refused(heaviest);
                return None;
            }
            AdmitDecision::WaitForEviction | AdmitDecision::Full => return None,
        };
        Some(self.new_slot(client, connection_id, evicted))
    }

    fn new_slot(&self, client: IpAddr, connection_id: u64, evicted: Arc<Notify>) -> Slot {
        Slot {
            limiter: self.0.clone(),
            client,
            connection_id,
            evicted,
            is_busy: AtomicBool::default(),
        }
    }
}

impl LimiterState {
    fn limit(&self) -> usize {
        self.fair_share.lock().limit()
    }

    fn check_allowlist(&self, address: IpAddr) -> bool {
        let allowlist = self.limits.allowlist.as_ref();
        if allowlist.is_none_or(|allowlist| allowlist.contains(address)) {
            return true;
        }
        self.not_allowed.fetch_add(1, Ordering::Relaxed);
        if self.log_limiter.allows(&address.to_string()) {
            let interface = self.limits.interface;
            let flag = interface.to_lowercase();
            tracing::warn!(client = %address, "{interface}: refused a client whose address is not in --{flag}-allow");
        }
        false
    }

    /// Tells a connection that it has to make room.
    fn signal_eviction(&self, eviction: Eviction<Arc<Notify>>) {
        match eviction {
            // This is counted, because a request may be on its way. It is not logged, because that is rare.
            Eviction::Idle(evicted) => {
                evicted.notify_one();
                self.closed_idle.fetch_add(1, Ordering::Relaxed);
            }
            Eviction::Displaced(evicted, heaviest) => {
                evicted.notify_one();
                self.evicted.fetch_add(1, Ordering::Relaxed);
                self.log_heaviest(heaviest);
            }
        }
    }

    /// Sets the limit of the borrower, if there is one.
    fn lend_free_slots(&self) {
        let Some(ConnectionLimiter(borrower)) = &self.limits.borrower else {
            return;
        };
        // The lock is held until the limit is set, so that an older count cannot overwrite a newer one.
        let own = self.fair_share.lock();
        let free = own.limit().saturating_sub(own.open_count());
        let limit = (borrower.limits.max_connections + free).min(MAX_CONNECTIONS_PER_INTERFACE);
        borrower.fair_share.lock().set_limit(limit);
    }

    /// Closes connections until the limit holds again.
    async fn return_excess(&self) {
        // A busy connection takes a moment to end, which must not hold up each nsqd of a fleet. But the files that such
        // connections still have come out of the reserve, so they must be few.
        let max_ending = MAX_ENDING_CONNECTIONS.min(self.limits.max_connections / 8);
        loop {
            let (eviction, excess) = {
                let mut fair_share = self.fair_share.lock();
                let excess = fair_share.open_count().saturating_sub(fair_share.limit());
                (fair_share.evict_excess(Instant::now()), excess)
            };
            match eviction {
                Some(eviction) => self.signal_eviction(eviction),
                None if excess > max_ending => self.returned.notified().await,
                None => return,
            }
        }
    }

    /// Waits until a connection may have ended or become idle. Returns `false` if the time for that is used up.
    async fn wait_for_idle(&self) -> bool {
        let started_at = Instant::now();
        let remaining = self.idle_wait.lock().remaining(started_at);
        if remaining.is_zero() {
            return false;
        }
        let waited = tokio::time::timeout(remaining, self.freed.notified()).await;
        self.idle_wait.lock().spent += started_at.elapsed();
        waited.is_ok()
    }

    fn log_full(&self, consequence: &str) {
        if self.log_limiter.allows("full") {
            tracing::warn!(
                most = self.limit(),
                "{}: connection limit reached, new connections {consequence}; to allow more, raise the limit of open files",
                self.limits.interface
            );
        }
    }

    /// Counts and logs a refused connection.
    fn record_refused(&self, heaviest: ClientUsage) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        match self.limits.max_per_client {
            Some(max_connections) if heaviest.connections >= max_connections => {
                let reason = "refusing connections beyond --max-connections-per-client";
                self.log_denied(heaviest, None, reason);
            }
            _ => self.log_heaviest(heaviest),
        }
    }

    /// Logs a client whose connections are denied. `limit` is the total limit, or `None` if the per-client limit was
    /// reached.
    fn log_denied(&self, denied: ClientUsage, limit: Option<usize>, reason: &str) {
        let ClientUsage {
            client,
            connections,
        } = denied;
        if self.log_limiter.allows(&client.to_string()) {
            tracing::warn!(%client, connections, most = limit, "{}: {reason}", self.limits.interface);
        }
    }

    fn log_heaviest(&self, heaviest: ClientUsage) {
        let reason = "connection limit reached, closing unused connections, then connections of the client that has \
                      the most";
        self.log_denied(heaviest, Some(self.limit()), reason);
    }
}

impl Slot {
    /// Resolves when another client needs the slot.
    pub(crate) async fn evicted(&self) {
        self.evicted.notified().await;
    }

    /// Records that a request is being served. Until then, the slot is among the first to be evicted.
    pub(crate) fn mark_used(&self) {
        if !self.is_busy.swap(true, Ordering::Relaxed) {
            self.limiter
                .fair_share
                .lock()
                .mark_used(self.client, self.connection_id);
        }
    }

    fn mark_idle(&self) {
        if self.is_busy.swap(false, Ordering::Relaxed) {
            self.limiter
                .fair_share
                .lock()
                .mark_idle(self.client, self.connection_id);
            self.limiter.freed.notify_one();
        }
    }

    fn mark_incomplete_head(&self) {
        self.is_busy.store(false, Ordering::Relaxed);
        let mut fair_share = self.limiter.fair_share.lock();
        fair_share.mark_incomplete_head(self.client, self.connection_id, Instant::now());
    }

    fn mark_closing(&self) {
        let mut fair_share = self.limiter.fair_share.lock();
        fair_share.mark_closing(self.client, self.connection_id);
    }

    fn is_near_limit(&self) -> bool {
        self.limiter.fair_share.lock().is_near_limit()
    }

    fn is_busy(&self) -> bool {
        self.is_busy.load(Ordering::Relaxed)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limiter
            .fair_share
            .lock()
            .remove(self.client, self.connection_id);
        self.limiter.lend_free_slots();
        self.limiter.freed.notify_one();
        self.limiter.returned.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn only_errors_of_this_process_cause_a_backoff() {
        for (error, expected) in [
            (Errno::CONNABORTED, true),
            (Errno::PROTO, true),
            (Errno::MFILE, false),
            (Errno::NOBUFS, false),
        ] {
            assert_eq!(is_connection_error(&error.into()), expected, "{error}");
        }
    }

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn a_client_that_has_just_closed_its_connections_gets_another() {
        let limiter = ConnectionLimiter::new("TCP", 2);
        let mut clients = Vec::new();
        for _ in 0..2 {
            let slot = limiter.acquire(CLIENT).await.unwrap();
            let (client, closed) = oneshot::channel::<()>();
            clients.push(client);
            tokio::spawn(async move {
                let _ = closed.await;
                drop(slot);
            });
        }
        assert!(limiter.acquire(CLIENT).await.is_none());
        drop(clients);
        assert!(limiter.acquire(CLIENT).await.is_some());
        assert_eq!(limiter.denied_counts()[1], ("refused", 1));
    }

    fn lender(max_connections: usize, borrower: &ConnectionLimiter) -> ConnectionLimiter {
        ConnectionLimiter::with_config(LimiterConfig {
            interface: "TCP",
            max_connections,
            max_per_client: None,
            allowlist: None,
            has_idle_connections: false,
            borrower: Some(borrower.clone()),
        })
    }

    #[tokio::test]
    async fn only_a_few_nsqds_are_admitted_before_their_slots_are_back() {
        let http = ConnectionLimiter::new("HTTP", 200);
        let tcp = lender(100, &http);
        let _consumers = Vec::from_iter((0..300).map(|_| http.try_acquire(CLIENT).unwrap()));
        let admitted = std::iter::from_fn(|| tcp.acquire(CLIENT).now_or_never().flatten());
        assert_eq!(Vec::from_iter(admitted).len(), MAX_ENDING_CONNECTIONS);
    }

    #[tokio::test]
    async fn lent_slots_are_taken_back_from_idle_connections_first() {
        let http = ConnectionLimiter::new("HTTP", 1);
        let tcp = lender(2, &http);
        let mut consumers = Vec::new();
        for _ in 0..3 {
            consumers.push(http.try_acquire(CLIENT).unwrap());
        }
        consumers.iter().for_each(Slot::mark_used);
        consumers[1].mark_idle();
        let mut nsqds = Vec::new();
        // The idle connection makes room, and then the newest of the busy ones.
        for displaced in [0, 1] {
            let (mut nsqd, consumer) = (pin!(tcp.acquire(CLIENT)), consumers.remove(1));
            assert!(
                nsqd.as_mut().now_or_never().is_none(),
                "the file is still open"
            );
            assert!(consumer.evicted().now_or_never().is_some());
            drop(consumer);
            nsqds.push(nsqd.now_or_never().flatten().unwrap());
            assert_eq!(http.denied_counts()[0], ("displaced", displaced));
        }
        assert!(
            consumers[0].evicted().now_or_never().is_none(),
            "its slot is not borrowed"
        );
        assert_eq!(http.limit(), 1);
        drop(nsqds);
        assert_eq!(http.limit(), 3);
    }

    #[tokio::test]
    async fn a_port_full_of_requests_waits_briefly_for_one_to_end_and_then_refuses() {
        let limiter = ConnectionLimiter::with_config(LimiterConfig {
            interface: "HTTP",
            max_connections: 1,
            max_per_client: None,
            allowlist: None,
            has_idle_connections: true,
            borrower: None,
        });
        let first = limiter.acquire(CLIENT).await.unwrap();
        first.mark_used();
        let respond = async move {
            tokio::time::sleep(Duration::from_millis(1)).await;
            first.mark_idle();
            first.evicted().await;
        };
        let (second, ()) = tokio::join!(limiter.acquire(CLIENT), respond);
        let second = second.unwrap();
        second.mark_used();
        assert_eq!(
            limiter.denied_counts()[..2],
            [("displaced", 0), ("refused", 0)]
        );

        // If each of them waited, they would exceed the deadline.
        let flood = async {
            for last in 0..200 {
                assert!(limiter.acquire([127, 0, 0, last].into()).await.is_none());
            }
        };
        tokio::time::timeout(30 * IDLE_WAIT_PERIOD, flood)
            .await
            .unwrap();
        assert_eq!(
            limiter.denied_counts()[..2],
            [("displaced", 0), ("refused", 200)]
        );
    }

    #[test]
    fn a_client_that_cannot_wait_gets_only_its_share() {
        let limiter = ConnectionLimiter::new("watchers", 3);
        let acquire = |client| {
            let slot = limiter.try_acquire([127, 0, 0, client].into());
            slot.inspect(Slot::mark_used)
        };
        let slots = [1, 1, 1, 1, 2, 3, 4].map(acquire);
        assert_eq!(
            slots.each_ref().map(Option::is_some),
            [true, true, true, false, true, true, false]
        );
        assert_eq!(
            limiter.denied_counts()[..2],
            [("displaced", 2), ("refused", 1)]
        );
    }

    #[test]
    fn the_budget_for_waiting_refills_once_in_each_period() {
        let (start, half) = (Instant::now(), IDLE_WAIT_PERIOD / 2);
        let mut budget = IdleWaitBudget {
            period_start: start,
            spent: Duration::ZERO,
        };
        for period in 0..3 {
            let now = start + period * IDLE_WAIT_PERIOD;
            assert_eq!(budget.remaining(now), half);
            budget.spent += half;
            assert_eq!(budget.remaining(now + half), Duration::ZERO);
        }
    }

    #[test]
    fn borrowed_slots_do_not_raise_the_limit_above_the_maximum() {
        let http = ConnectionLimiter::new("HTTP", MAX_CONNECTIONS_PER_INTERFACE - 1);
        let _tcp = lender(2, &http);
        assert_eq!(http.limit(), MAX_CONNECTIONS_PER_INTERFACE);
    }
}
