//! Times one wait after another with the same timer.
//!
//! A new timer locks the runtime's timer wheel twice, and wakes a thread if it is the next one to expire. Moving a
//! running timer to a later deadline is one atomic operation. Between two waits the timer keeps running, which costs at
//! most one needless wake-up of the task that has waited last.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Poll, ready};

use tokio::runtime::{self, Handle};
use tokio::task::unconstrained;
use tokio::time::{Instant, Sleep, sleep_until};

/// A timer for waits that usually end long before their deadline.
#[derive(Default)]
pub(crate) struct ReusableTimer(Option<(runtime::Id, Pin<Box<Sleep>>)>);

impl ReusableTimer {
    /// Like [`tokio::time::sleep_until`].
    pub(crate) fn sleep_until(&mut self, deadline: Instant) -> Pin<&mut Sleep> {
        // A timer stays with the runtime that has created it, and another runtime may be busy or have stopped.
        let runtime = Handle::current().id();
        self.0.take_if(|(owner, _)| *owner != runtime);
        let create = || (runtime, Box::pin(sleep_until(deadline)));
        let (_, sleep) = self.0.get_or_insert_with(create);
        sleep.as_mut().reset(deadline);
        sleep.as_mut()
    }

    /// Like [`tokio::time::timeout_at`], but calls `deadline` only when the future first has to wait. The future is
    /// pinned by the caller, so that a large one is not copied.
    pub(crate) fn timeout_at<F: Future>(
        &mut self,
        deadline: impl Fn() -> Instant,
        mut future: Pin<&mut F>,
    ) -> impl Future<Output = Result<F::Output, DeadlinePassed>> {
        let (mut unset, mut sleep) = (Some(self), None);
        poll_fn(move |context| {
            if let Poll::Ready(output) = future.as_mut().poll(context) {
                return Poll::Ready(Ok(output));
            }
            if let Some(timer) = unset.take() {
                // Unconstrained, so that a future that uses up the task's budget still times out.
                sleep = Some(unconstrained(timer.sleep_until(deadline())));
            }
            if let Some(sleep) = &mut sleep {
                ready!(Pin::new(sleep).poll(context));
            }
            Poll::Ready(Err(DeadlinePassed))
        })
    }
}

/// The error of a timeout. tokio's own cannot be constructed.
#[derive(Debug)]
pub(crate) struct DeadlinePassed;

impl From<DeadlinePassed> for io::Error {
    fn from(_: DeadlinePassed) -> io::Error {
        io::ErrorKind::TimedOut.into()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;
    use crate::tests::fixtures::run;

    /// Whether work of this many seconds ends within the timeout, and how many seconds the wait takes.
    async fn wait(timer: &mut ReusableTimer, work: u64, timeout: u64) -> (bool, u64) {
        let started_at = Instant::now();
        let deadline = || started_at + Duration::from_secs(timeout);
        let work = pin!(sleep(Duration::from_secs(work)));
        let result = timer.timeout_at(deadline, work).await;
        (result.is_ok(), started_at.elapsed().as_secs())
    }

    #[test]
    fn each_wait_has_its_own_deadline() {
        run(async {
            let mut timer = ReusableTimer::default();
            for (work, timeout, expected) in [
                (3, 4, (true, 3)),
                // The earlier deadline passes meanwhile.
                (3, 4, (true, 3)),
                (9, 4, (false, 4)),
                // The timer has expired.
                (1, 8, (true, 1)),
                // The timer runs until a later time.
                (9, 2, (false, 2)),
            ] {
                assert_eq!(wait(&mut timer, work, timeout).await, expected);
            }
        });
    }

    #[test]
    fn a_timer_outlives_its_first_runtime() {
        let mut timer = ReusableTimer::default();
        for _ in 0..2 {
            let mut builder = runtime::Builder::new_current_thread();
            let runtime = builder.enable_time().start_paused(true).build().unwrap();
            assert_eq!(runtime.block_on(wait(&mut timer, 9, 4)), (false, 4));
        }
    }
}
