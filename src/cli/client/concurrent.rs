//! Sends many requests to a cluster at a time.

use tokio::task::{JoinSet, LocalSet};

use crate::error::{CliError, FailureKind};

/// The limit of concurrent requests. A cluster commits the requests that arrive together in one log entry, so
/// concurrency is what makes an import fast.
pub(crate) const MAX_IN_FLIGHT_REQUESTS: usize = 32;

/// Runs `work` for every item concurrently, and passes each result to `on_result` as it arrives. After an error, no new
/// work is started, but the requests in flight are awaited.
pub(crate) async fn for_each_concurrent<I, T, W>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> W,
    mut on_result: impl FnMut(T) -> Result<(), CliError>,
) -> Result<(), CliError>
where
    W: Future<Output = Result<T, CliError>> + 'static,
    T: 'static,
{
    let mut items = items.into_iter();
    let mut in_flight = JoinSet::new();
    let mut outcome = Ok(());
    let run_all = async {
        loop {
            while outcome.is_ok()
                && in_flight.len() < MAX_IN_FLIGHT_REQUESTS
                && let Some(item) = items.next()
            {
                in_flight.spawn_local(work(item));
            }
            let Some(result) = in_flight.join_next().await else {
                return outcome;
            };
            let result =
                result.unwrap_or_else(|_| Err(CliError::other("a request ended unexpectedly")));
            // An unknown outcome matters more than an earlier error that has changed nothing.
            match result.and_then(&mut on_result) {
                Err(error) if outcome.is_ok() || error.kind == FailureKind::OutcomeUnknown => {
                    outcome = Err(error);
                }
                _ => {}
            }
        }
    };
    LocalSet::new().run_until(run_all).await
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn all_items_are_processed_with_bounded_concurrency() {
        let in_flight = Arc::new(AtomicUsize::new(0));
        let mut sum = 0;
        let work = |number: usize| {
            let in_flight = Arc::clone(&in_flight);
            async move {
                let others = in_flight.fetch_add(1, Ordering::SeqCst);
                tokio::task::yield_now().await;
                in_flight.fetch_sub(1, Ordering::SeqCst);
                assert!(others < MAX_IN_FLIGHT_REQUESTS);
                Ok::<_, CliError>(number)
            }
        };
        let add = |number| {
            sum += number;
            Ok(())
        };
        for_each_concurrent(1..=100, work, add).await.unwrap();
        assert_eq!(sum, 5050);
    }

    #[tokio::test]
    async fn no_work_is_started_after_an_error() {
        let started = Arc::new(AtomicUsize::new(0));
        let work = |number: usize| {
            started.fetch_add(1, Ordering::SeqCst);
            async move {
                match number {
                    1 => Err(CliError::other("first")),
                    number => Ok(number),
                }
            }
        };
        let mut done = Vec::new();
        let record = |number| {
            done.push(number);
            Ok(())
        };
        let outcome = for_each_concurrent(0..1000, work, record).await;
        assert_eq!(outcome, Err(CliError::other("first")));
        let started = started.load(Ordering::SeqCst);
        assert!(started < 1000, "{started}");
        // Requests in flight are reported.
        assert_eq!(done.len(), started - 1);
    }
}
