//! Resolves the host names of peers, and caches their addresses.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

/// A DNS query that takes longer than this continues in the background, and the caller uses the cached addresses. Calls
/// to peers time out after a few hundred milliseconds.
const SLOW_QUERY: Duration = Duration::from_millis(100);

/// Limits the cached host names, which are those of members and of processes that ask to join.
const MOST_NAMES: usize = 64;

/// Queries the name service.
type Query = dyn Fn(String) -> Querying + Send + Sync;

type Querying = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// The result of a query. An error is kept as text, so that it can be cloned for all waiting callers.
type Resolved = Result<Vec<SocketAddr>, (io::ErrorKind, String)>;

/// Receives the result of a query.
type Answer = watch::Receiver<Option<Resolved>>;

#[derive(Default)]
struct Name {
    last: Vec<SocketAddr>,
    /// The query in progress. Each query occupies a thread until the system's resolver times out.
    query: Option<Answer>,
}

/// Resolves the host names of peers, with at most one query per name in progress. While DNS is slow or unavailable, the
/// cached addresses are used.
pub(super) struct Names {
    query: Box<Query>,
    names: Mutex<HashMap<String, Name>>,
}

impl Names {
    /// Uses the operating system's resolver.
    pub(super) fn of_the_system() -> Arc<Self> {
        Names::asking(|address| {
            Box::pin(async move { Ok(tokio::net::lookup_host(address).await?.collect()) })
        })
    }

    fn asking(query: impl Fn(String) -> Querying + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Names {
            query: Box::new(query),
            names: Mutex::default(),
        })
    }

    /// Resolves `host:port`. Addresses may change, so each call makes a new query.
    pub(super) async fn resolve(self: &Arc<Self>, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(literal) = address.parse() {
            return Ok(vec![literal]);
        }
        let (mut query, last) = self.ask(address)?;
        let answered = async {
            let resolved = query.wait_for(Option::is_some).await;
            resolved.ok().and_then(|resolved| resolved.clone())
        };
        let resolved = if last.is_empty() {
            answered.await
        } else {
            tokio::time::timeout(SLOW_QUERY, answered)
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

    /// Starts a query unless one is in progress. Also returns the cached addresses.
    fn ask(self: &Arc<Self>, address: &str) -> io::Result<(Answer, Vec<SocketAddr>)> {
        let mut names = self.names.lock();
        if !names.contains_key(address) && names.len() >= MOST_NAMES {
            names.retain(|_, name| name.query.is_some());
            if names.len() >= MOST_NAMES {
                return Err(io::Error::other("too many names are being resolved"));
            }
        }
        let name = names.entry(address.to_string()).or_default();
        if let Some(query) = &name.query {
            return Ok((query.clone(), name.last.clone()));
        }
        let (answer, query) = watch::channel(None);
        name.query = Some(query.clone());
        let last = name.last.clone();
        let (this, address) = (self.clone(), address.to_string());
        tokio::spawn(async move {
            let resolved = (this.query)(address.clone())
                .await
                .map_err(|error| (error.kind(), error.to_string()));
            this.note(&address, &resolved);
            answer.send_replace(Some(resolved));
        });
        Ok((query, last))
    }

    fn note(&self, address: &str, resolved: &Resolved) {
        let mut names = self.names.lock();
        if let Some(name) = names.get_mut(address) {
            name.query = None;
            if let Ok(addresses) = resolved {
                name.last.clone_from(addresses);
            }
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
    fn script(answers: Vec<(u64, io::Result<u8>)>) -> (Arc<Names>, Arc<AtomicUsize>) {
        let asked = Arc::new(AtomicUsize::new(0));
        let count = asked.clone();
        let answers = Mutex::new(VecDeque::from(answers));
        let names = Names::asking(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
            let next = answers.lock().pop_front();
            Box::pin(async move {
                let (after, answer) = next.unwrap_or((3_600_000, Ok(0)));
                tokio::time::sleep(Duration::from_millis(after)).await;
                Ok(vec![address(answer?)])
            })
        });
        (names, asked)
    }

    async fn within(names: &Arc<Names>, milliseconds: u64) -> Option<io::Result<Vec<SocketAddr>>> {
        let patience = Duration::from_millis(milliseconds);
        tokio::time::timeout(patience, names.resolve("b:4162"))
            .await
            .ok()
    }

    #[tokio::test(start_paused = true)]
    async fn a_literal_address_needs_no_query() {
        let (names, asked) = script(Vec::new());
        assert_eq!(names.resolve("127.0.0.9:4162").await.unwrap(), [address(9)]);
        assert_eq!(asked.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_answer_serves_the_next_caller() {
        let (names, asked) = script(vec![(2_000, Ok(1))]);
        for _ in 0..3 {
            assert!(within(&names, 500).await.is_none(), "too early");
        }
        assert_eq!(asked.load(Ordering::Relaxed), 1, "one query at a time");
        let answer = within(&names, 600).await.expect("the query in progress");
        assert_eq!(answer.unwrap(), [address(1)]);
        let answer = within(&names, 200).await.expect("the cached addresses");
        assert_eq!(answer.unwrap(), [address(1)], "while the next is late");
    }

    #[tokio::test(start_paused = true)]
    async fn changed_addresses_are_adopted_and_errors_ignored() {
        let (names, _) = script(vec![
            (1, Ok(1)),
            (1, Ok(2)),
            (1, Err(io::Error::other("no such name"))),
        ]);
        for expected in [1, 2, 2] {
            let answer = names.resolve("b:4162").await;
            assert_eq!(answer.unwrap(), [address(expected)]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_that_was_never_resolved_is_an_error() {
        let (names, _) = script(vec![(1, Err(io::Error::other("no such name")))]);
        let error = names.resolve("b:4162").await.unwrap_err();
        assert_eq!(error.to_string(), "no such name");
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_names_is_bounded() {
        let (names, asked) = script(Vec::new());
        for number in 0..2 * MOST_NAMES {
            let patience = Duration::from_millis(1);
            let name = format!("host{number}:4162");
            let _late = tokio::time::timeout(patience, names.resolve(&name)).await;
        }
        assert_eq!(asked.load(Ordering::Relaxed), MOST_NAMES);
    }
}
