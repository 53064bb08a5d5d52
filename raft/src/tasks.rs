//! Supervises background tasks, so that a member stops when one of them fails. Without its barrier task, for example, a
//! member would return stale responses indefinitely while its probes succeed.

use std::any::type_name;
use std::collections::HashMap;
use std::future::pending;

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::{Id, JoinSet};

/// Background tasks, which are aborted when this is dropped.
#[derive(Debug, Default)]
pub struct Tasks {
    running: JoinSet<()>,
    /// The type of each task's future, which names the function that it runs.
    names: HashMap<Id, &'static str>,
}

impl Tasks {
    /// Starts a task that must run for as long as the member does.
    pub fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_on(task, &Handle::current());
    }

    /// As [`spawn`](Self::spawn), but on another runtime.
    pub(crate) fn spawn_on<F>(&mut self, task: F, runtime: &Handle)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(type_name::<F>(), Box::pin(task), runtime);
    }

    /// Starts a task that may end when its work is done, but must not panic.
    pub fn spawn_finite<F>(&mut self, task: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let task = Box::pin(async {
            task.await;
            pending::<()>().await;
        });
        self.spawn_boxed(type_name::<F>(), task, &Handle::current());
    }

    /// Takes a box, because tokio's code for a task is compiled again for each type of future.
    fn spawn_boxed(&mut self, name: &'static str, task: BoxFuture<'static, ()>, runtime: &Handle) {
        let id = self.running.spawn_on(task, runtime).id();
        self.names.insert(id, name);
    }

    /// Aborts all tasks, and waits until they have ended.
    pub(crate) async fn shutdown(&mut self) {
        self.running.shutdown().await;
    }

    /// Waits until a task panics or ends unexpectedly, and returns a description of the failure. Cancel safe.
    pub async fn wait_for_failure(&mut self) -> String {
        let (id, outcome) = match self.running.join_next_with_id().await {
            Some(Ok((id, ()))) => (id, "ended"),
            Some(Err(error)) if error.is_panic() => (error.id(), "panicked"),
            Some(Err(error)) => (error.id(), "was cancelled"),
            None => pending().await,
        };
        let name = self.names.remove(&id).unwrap_or_default();
        format!(
            "the task {} {outcome}",
            name.trim_end_matches("::{{closure}}")
        )
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    async fn returns() {}

    async fn panics() {
        panic!("injected");
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_panics_or_ends_too_early_is_named() {
        let mut tasks = Tasks::default();
        let mut failure = async |spawn: fn(&mut Tasks)| {
            spawn(&mut tasks);
            timeout(Duration::from_secs(60), tasks.wait_for_failure())
                .await
                .unwrap_or_default()
                .replace(module_path!(), "")
        };
        assert_eq!(failure(|_| {}).await, "");
        assert_eq!(failure(|tasks| tasks.spawn(pending())).await, "");
        assert_eq!(failure(|tasks| tasks.spawn_finite(returns())).await, "");
        assert_eq!(
            failure(|tasks| tasks.spawn(returns())).await,
            "the task ::returns ended"
        );
        assert_eq!(
            failure(|tasks| tasks.spawn(panics())).await,
            "the task ::panics panicked"
        );
        assert_eq!(
            failure(|tasks| tasks.spawn_finite(panics())).await,
            "the task ::panics panicked"
        );
    }
}
