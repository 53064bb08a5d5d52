//! Runs one member on a runtime of its own, a millisecond at a time. A process that is not ticked is paused, and
//! dropping it is a crash.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use raftlookupd_raft::owner::SharedOwner;
use raftlookupd_raft::{Environment, Error, MemberConfig, NodeHandle};
use tokio::runtime::{Builder, RngSeed, Runtime};
use tokio::sync::oneshot;

use super::context::{self, HostId, Time, now, random};
use super::disk::{SimulatedDisk, Space};
use super::file_system::FileSystem;
use super::network::Network;

/// Virtual time stands still while tasks are runnable, so a busy loop would never end.
const MAX_ROUNDS_PER_TICK: usize = 10_000;

pub struct Process {
    host: HostId,
    pub started_at: Time,
    /// The time of the runtime's clock.
    pub last_tick: Time,
    network: Network,
    file_system: FileSystem,
    disk: Arc<SimulatedDisk>,
    /// Declared before `node`, so that the tasks end before the store is closed.
    runtime: Runtime,
    node: Arc<OnceLock<NodeHandle>>,
    exit_error: Arc<OnceLock<Error>>,
}

impl Process {
    pub fn start(
        host: HostId,
        config: MemberConfig,
        network: &Network,
        file_system: &FileSystem,
        lease_duration: Duration,
    ) -> Process {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .max_blocking_threads(1)
            // Decides which branch `select!` polls first, and in which order a `watch` channel wakes its receivers.
            .rng_seed(RngSeed::from_bytes(&random().to_le_bytes()))
            .build()
            .unwrap();
        let process = Process {
            host,
            started_at: now(),
            last_tick: now(),
            network: network.clone(),
            file_system: file_system.clone(),
            disk: SimulatedDisk::attach(runtime.handle(), file_system.clone()),
            runtime,
            node: Arc::default(),
            exit_error: Arc::default(),
        };
        let environment = Environment {
            dialer: network.dialer(host),
            listener: Some(network.listen(host, file_system.clone())),
            disk: process.disk.clone(),
            random,
            lease_duration,
        };
        let (node, exit_error) = (process.node.clone(), process.exit_error.clone());
        process.runtime.spawn(async move {
            let error =
                match NodeHandle::start_in(environment, config, SharedOwner::default()).await {
                    Ok(started) => node.get_or_init(|| started).wait_for_fatal_error().await,
                    Err(error) => error,
                };
            exit_error.set(error).unwrap();
        });
        process
    }

    /// `None` while the member is starting.
    pub fn node(&self) -> Option<&NodeHandle> {
        self.node.get()
    }

    pub fn is_in_sync(&self) -> bool {
        self.disk.is_in_sync()
    }

    /// The error with which the program would have exited.
    pub fn exit_error(&self) -> Option<&Error> {
        self.exit_error.get()
    }

    /// Starts a request of a client or an operator; `None` while the member is starting. The receiver is closed if the
    /// process ends first.
    pub fn spawn<F>(
        &self,
        request: impl FnOnce(NodeHandle) -> F,
    ) -> Option<oneshot::Receiver<F::Output>>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let response = request(self.node()?.clone());
        let file_system = self.file_system.clone();
        self.runtime.spawn(async move {
            let mut response = pin!(response);
            // Nobody may learn what the member does after its power has failed.
            let response = poll_fn(|context| {
                if file_system.has_power() {
                    response.as_mut().poll(context)
                } else {
                    Poll::Pending
                }
            });
            drop(sender.send(response.await));
        });
        Some(receiver)
    }

    /// Reads the member's state without running its tasks; `None` while the member is starting.
    pub fn inspect<T>(&self, query: impl FnOnce(&NodeHandle) -> T) -> Option<T> {
        // Outside of the runtime, the member would read the real clock.
        let _entered = self.runtime.enter();
        self.node().map(query)
    }

    /// Brings the process to the present, and runs it until all its tasks wait. Returns whether its disk thread has run.
    pub fn tick(&mut self, disk_latency: Time, space: Space) -> bool {
        context::set_running_host(Some(self.host));
        FileSystem::set_current(Some(self.file_system.clone()));
        let elapsed = Duration::from_millis(now() - self.last_tick);
        self.last_tick = now();
        let (handle, disk) = (self.runtime.handle(), &self.disk);
        let has_used_disk = self.runtime.block_on(async {
            // The disk runs after the clock has moved, because it reads that clock too. It runs before the tasks, so that a
            // fault at the end of this tick precedes the sync of whatever they write.
            // The first poll moves the clock, and the yield below fires the timers.
            tokio::time::advance(elapsed).now_or_never();
            let has_used_disk = disk.tick(handle, disk_latency, space);
            SimulatedDisk::set_current(Some(disk.clone()));
            tokio::task::yield_now().await;
            let metrics = handle.metrics();
            for _ in 0..MAX_ROUNDS_PER_TICK {
                if metrics.worker_local_queue_depth(0) + metrics.global_queue_depth() == 0 {
                    return has_used_disk;
                }
                tokio::task::yield_now().await;
            }
            panic!("the member is in a busy loop");
        });
        SimulatedDisk::set_current(None);
        assert!(
            !context::has_panicked(),
            "a task on {} has panicked at {} ms",
            context::name(self.host),
            now()
        );
        context::set_running_host(None);
        FileSystem::set_current(None);
        has_used_disk
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.network.close_all(self.host);
        self.disk.detach(self.runtime.handle());
    }
}
