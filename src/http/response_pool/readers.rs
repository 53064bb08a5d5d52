//! Tracks the clients that hold memory of a pool, and disconnects those that have stopped reading when other responses
//! need the memory.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::http::connection::client::ClientSocket;

/// A client that has read within this time is never evicted. nsqds and consumers wait this long for its memory.
pub(super) const MIN_STALL_TIME: Duration = Duration::from_millis(500);

/// Time for evicted connections to free their memory.
const EVICTION_INTERVAL: Duration = Duration::from_millis(20);

/// The clients that were sent a large response. The limit of connections bounds them.
#[derive(Debug, Default)]
pub(super) struct Readers(Mutex<HashMap<SocketAddr, ClientSocket>>);

impl Readers {
    pub(super) fn insert(&self, client: &ClientSocket) {
        let mut clients = self.0.lock();
        if clients.len() == clients.capacity() {
            clients.retain(|_, client| !client.is_closed());
        }
        clients.insert(client.remote(), client.clone());
    }

    /// Evicts stalled clients until the future is dropped. Many clients can share one response, which is freed with the
    /// last of them, so each round evicts twice as many.
    pub(super) async fn evict_stalled(&self) -> Infallible {
        let mut count = 1;
        loop {
            count += self.evict_longest_stalled(count);
            tokio::time::sleep(EVICTION_INTERVAL).await;
        }
    }

    /// Evicts up to `limit` clients. Returns their number.
    fn evict_longest_stalled(&self, limit: usize) -> usize {
        let mut clients = self.0.lock();
        let mut stalled: Vec<(Instant, SocketAddr)> = clients
            .iter()
            .filter(|(_, client)| !client.is_closed())
            .filter_map(|(remote, client)| Some(((*client.stall().since.lock())?, *remote)))
            .filter(|(since, _)| since.elapsed() >= MIN_STALL_TIME)
            .collect();
        stalled.sort_unstable();
        stalled.truncate(limit);
        for (_, remote) in &stalled {
            if let Some(client) = clients.remove(remote) {
                client.evict();
            }
        }
        stalled.len()
    }
}
