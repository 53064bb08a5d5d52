//! Resolves the host names of peers, and caches their addresses.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::timing::SLOW_QUERY_THRESHOLD;

/// Limits the cached host names, which are those of members and of processes that ask to join.
const MAX_CACHED_NAMES: usize = 64;

/// A single failed query may be a lost packet. This many in a row are reported.
const MIN_FAILED_QUERIES: u32 = 2;

/// A member that is down is dialled up to a hundred times a second. A name server that limits its clients would refuse
/// the whole machine if each dial made a query.
const MIN_QUERY_INTERVAL: Duration = Duration::from_millis(500);

/// Queries the name service.
type QueryFn = dyn Fn(String) -> QueryFuture + Send + Sync;

type QueryFuture = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// The result of a query. An error is kept as text, so that it can be cloned for all waiting callers.
type QueryResult = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;

/// Receives the result of a query.
type QueryReceiver = watch::Receiver<Option<QueryResult>>;

#[derive(Default)]
struct CacheEntry {
    addresses: Vec<SocketAddr>,
    /// The last query, and when it began.
    last_query: Option<(QueryReceiver, Instant)>,
    /// Whether that query is in progress. Each query occupies a thread until the system's resolver times out.
    is_pending: bool,
    /// The number of queries that have failed since the last success, and the last error.
    failures: Option<(u32, String)>,
}

/// Resolves the host names of peers, with at most one query per name in progress. While DNS is slow or unavailable, the
/// cached addresses are used.
pub(crate) struct Resolver {
    query: Box<QueryFn>,
    cache: Mutex<HashMap<String, CacheEntry>>,
}

impl Resolver {
    /// Uses the operating system's resolver.
    pub(crate) fn system() -> Arc<Self> {
        Resolver::with_query_fn(|address| {
            Box::pin(async move { Ok(tokio::net::lookup_host(address).await?.collect()) })
        })
    }

    fn with_query_fn(query: impl Fn(String) -> QueryFuture + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Resolver {
            query: Box::new(query),
            cache: Mutex::default(),
        })
    }

    /// Resolves `host:port`. Addresses may change, so each call makes a new query, unless it can share a recent one.
    pub(super) async fn resolve(self: &Arc<Self>, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let (mut query, last) = self.start_query(address)?;
        let wait_for_result = async {
            let resolved = query.wait_for(Option::is_some).await;
            resolved.ok().and_then(|resolved| resolved.clone())
        };
        let resolved = if last.is_empty() {
            wait_for_result.await
        } else {
            tokio::time::timeout(SLOW_QUERY_THRESHOLD, wait_for_result)
                .await
                .ok()
                .flatten()
        };
        match resolved {
            Some(Ok(addresses)) => Ok(addresses),
            _ if !last.is_empty() => Ok(last),
            Some(Err((kind, text))) => Err(io::Error::new(kind, text)),
            None => Err(io::Error::other("the DNS query got no response")),
        }
    }

    /// Why the name no longer resolves. This process may still reach its cached addresses, but a new process could not.
    pub(crate) fn error(&self, address: &str) -> Option<String> {
        let (count, error) = self.cache.lock().get(address)?.failures.clone()?;
        (count >= MIN_FAILED_QUERIES).then_some(error)
    }

    /// Starts a query unless the last one is in progress or recent. Also returns the cached addresses.
    fn start_query(
        self: &Arc<Self>,
        address: &str,
    ) -> io::Result<(QueryReceiver, Vec<SocketAddr>)> {
        let mut cache = self.cache.lock();
        if !cache.contains_key(address) && cache.len() >= MAX_CACHED_NAMES {
            cache.retain(|_, name| name.is_pending);
            if cache.len() >= MAX_CACHED_NAMES {
                return Err(io::Error::other("too many names are being resolved"));
            }
        }
        let name = cache.entry(address.to_string()).or_default();
        if let Some((query, started_at)) = &name.last_query
            && (name.is_pending || started_at.elapsed() < MIN_QUERY_INTERVAL)
        {
            return Ok((query.clone(), name.addresses.clone()));
        }
        let (sender, query) = watch::channel(None);
        name.last_query = Some((query.clone(), Instant::now()));
        name.is_pending = true;
        let last = name.addresses.clone();
        let (this, address) = (self.clone(), address.to_string());
        tokio::spawn(async move {
            let resolved = (this.query)(address.clone())
                .await
                .map_err(|error| (error.kind(), error.to_string()));
            this.finish_query(&address, &resolved);
            sender.send_replace(Some(resolved));
        });
        Ok((query, last))
    }

    fn finish_query(&self, address: &str, resolved: &QueryResult) {
        let mut cache = self.cache.lock();
        if let Some(name) = cache.get_mut(address) {
            name.is_pending = false;
            if let Ok(addresses) = resolved {
                name.addresses.clone_from(addresses);
            }
            let earlier = name.failures.take().map_or(0, |(count, _)| count);
            let error = resolved.as_ref().err();
            name.failures = error.map(|(_, error)| (earlier.saturating_add(1), error.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    fn address(last: u8) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, last], 4162))
    }

    /// A resolver whose queries return these results in order, each after the given milliseconds.
    fn scripted_resolver(
        responses: Vec<(u64, io::Result<u8>)>,
    ) -> (Arc<Resolver>, Arc<AtomicUsize>) {
        let query_count = Arc::new(AtomicUsize::new(0));
        let count = query_count.clone();
        let responses = Mutex::new(VecDeque::from(responses));
        let resolver = Resolver::with_query_fn(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            let next = responses.lock().pop_front();
            Box::pin(async move {
                let (after, response) = next.unwrap_or((3_600_000, Ok(0)));
                tokio::time::sleep(Duration::from_millis(after)).await;
                Ok(vec![address(response?)])
            })
        });
        (resolver, query_count)
    }

    /// The addresses of a name; `None` if they take longer.
    async fn resolve_within(resolver: &Arc<Resolver>, millis: u64) -> Option<Vec<SocketAddr>> {
        let timeout = Duration::from_millis(millis);
        let resolved = tokio::time::timeout(timeout, resolver.resolve("b:4162")).await;
        resolved.ok().map(Result::unwrap)
    }

    #[tokio::test(start_paused = true)]
    async fn a_literal_address_needs_no_query() {
        let (resolver, query_count) = scripted_resolver(Vec::new());
        assert_eq!(
            resolver.resolve("127.0.0.9:4162").await.unwrap(),
            [address(9)]
        );
        assert_eq!(query_count.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_serves_the_next_caller() {
        let (resolver, query_count) = scripted_resolver(vec![(2_000, Ok(1))]);
        for _ in 0..3 {
            assert!(resolve_within(&resolver, 500).await.is_none(), "too early");
        }
        assert_eq!(query_count.load(Ordering::Relaxed), 1, "one at a time");
        assert_eq!(resolve_within(&resolver, 600).await.unwrap(), [address(1)]);
        // The cached addresses are used while the next query is late.
        assert_eq!(resolve_within(&resolver, 200).await.unwrap(), [address(1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_was_never_resolved_is_an_error() {
        let (resolver, _) = scripted_resolver(vec![(1, Err(io::Error::other("no such name")))]);
        for _ in 0..2 {
            let error = resolver.resolve("b:4162").await.unwrap_err();
            assert_eq!(error.to_string(), "no such name");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_names_is_bounded() {
        let (resolver, query_count) = scripted_resolver(Vec::new());
        for request_id in 0..2 * MAX_CACHED_NAMES {
            let timeout = Duration::from_millis(1);
            let name = format!("host{request_id}:4162");
            let _late = tokio::time::timeout(timeout, resolver.resolve(&name)).await;
        }
        assert_eq!(query_count.load(Ordering::Relaxed), MAX_CACHED_NAMES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_keeps_its_last_addresses_and_repeated_failures_are_reported() {
        let failure = || (1, Err(io::Error::other("no such name")));
        let (resolver, query_count) = scripted_resolver(vec![
            (1, Ok(1)),
            (1, Ok(2)),
            failure(),
            failure(),
            (1, Ok(3)),
        ]);
        for (last, error) in [
            (1, None),
            (2, None),
            (2, None),
            (2, Some("no such name")),
            (3, None),
        ] {
            // The dials of half a second share one query, whose failure counts once.
            for _ in 0..5 {
                assert_eq!(resolver.resolve("b:1").await.unwrap(), [address(last)]);
                assert_eq!(resolver.error("b:1").as_deref(), error);
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
        assert_eq!(query_count.load(Ordering::Relaxed), 5);
    }
}
