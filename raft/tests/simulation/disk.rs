//! Simulates how long a member's disk takes, and how full it is. The files are real.
//!
//! A member's runtime has one thread for blocking work, the *disk thread*. That thread and the simulation take turns, so
//! they never run at the same time: between its turns, the disk thread is blocked in a placeholder job or in a slow
//! sync. The placeholder also keeps tokio from advancing the paused clock by itself.

use std::cell::{Cell, RefCell};
use std::io;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use raftlookupd_storage::fs::durable::FileSystemSpace;
use raftlookupd_storage::wal::{Disk, JoinWorker, SyncClock, SyncWorker};
use tokio::runtime::Handle;

use super::context::{Time, now, one_in};
use super::file_system::FileSystem;

thread_local! {
    static IS_DISK_THREAD: Cell<bool> = const { Cell::new(false) };
    /// The disk of the member whose tasks are running on this thread.
    static CURRENT: RefCell<Option<Arc<SimulatedDisk>>> = const { RefCell::new(None) };
}

/// The free space of a disk, as the default limit of a member classifies it.
#[derive(Debug, Clone, Copy, Default)]
pub enum Space {
    #[default]
    Plenty,
    /// The member accepts only deletes, but stores the leader's entries.
    AlmostFull,
    /// The member stores nothing.
    Full,
}

/// The disk of one process.
pub struct SimulatedDisk {
    file_system: FileSystem,
    epoch: Instant,
    state: Mutex<State>,
    turn_changed: Condvar,
    /// Writes the log, which has no thread of its own here. `None` while the log is not open.
    worker: Arc<Mutex<Option<SyncWorker>>>,
}

#[derive(Default)]
struct State {
    /// A copy of the virtual time, for the disk thread.
    now: Time,
    /// How long a sync takes. A change also applies to the running sync.
    latency: Time,
    /// Since when the disk thread has been in a slow sync.
    sync_started_at: Option<Time>,
    /// Whether the process has crashed before that sync could complete.
    is_sync_aborted: bool,
    is_turn_of_disk_thread: bool,
    space: Space,
}

impl SimulatedDisk {
    /// Takes control of the runtime's only blocking thread.
    pub fn attach(runtime: &Handle, file_system: FileSystem) -> Arc<SimulatedDisk> {
        let disk = Arc::new(SimulatedDisk {
            file_system,
            epoch: tokio::time::Instant::now().into_std(),
            state: Mutex::default(),
            turn_changed: Condvar::new(),
            worker: Arc::default(),
        });
        disk.state.lock().is_turn_of_disk_thread = true;
        disk.queue_placeholder(runtime);
        disk.wait_for_turn(false);
        disk
    }

    /// Whether the disk thread is waiting for a slow sync.
    pub fn is_in_sync(&self) -> bool {
        self.state.lock().sync_started_at.is_some()
    }

    /// Runs the work that is due. Returns whether the disk thread has run.
    pub fn tick(self: &Arc<Self>, runtime: &Handle, latency: Time, space: Space) -> bool {
        let mut state = self.state.lock();
        (state.now, state.latency, state.space) = (now(), latency, space);
        let sync_started_at = state.sync_started_at;
        drop(state);
        if let Some(started_at) = sync_started_at {
            let is_finished = now() >= started_at + latency;
            if is_finished {
                self.give_turn();
            }
            return is_finished;
        }
        let has_queued_work = || runtime.metrics().blocking_queue_depth() > 0;
        if !has_queued_work() {
            self.start_log_job(runtime, latency);
        }
        let has_work = has_queued_work();
        if has_work {
            self.queue_placeholder(runtime);
            self.give_turn();
        }
        has_work
    }

    /// Attributes the following syncs of this thread to the tasks of a member.
    pub fn set_current(disk: Option<Arc<SimulatedDisk>>) {
        CURRENT.set(disk);
    }

    /// Runs the log's next job while a task waits for a sync of another file. The real log has a thread of its own, so it
    /// does not wait for a snapshot, for example. Without this, it would only ever run afterwards.
    pub fn let_log_overtake() {
        // The job's own syncs must not come back here.
        let Some(disk) = CURRENT.take() else {
            return;
        };
        if disk.state.lock().latency == 0
            && let Some(mut worker) = disk.worker.try_lock()
            && let Some(worker) = worker.as_mut()
            && let Some(job) = worker.take_job()
        {
            worker.run(job);
        }
        CURRENT.set(Some(disk));
    }

    /// Ends a crashed process's use of the disk. A running sync is usually aborted, which leaves its bytes in the page
    /// cache. Other work that the disk thread has been given still completes, which has no effect if the power has failed.
    /// All other changes of the log are lost.
    pub fn detach(self: &Arc<Self>, runtime: &Handle) {
        let is_in_sync = {
            let mut state = self.state.lock();
            state.latency = 0;
            state.is_sync_aborted = state.sync_started_at.is_some() && !one_in(4);
            state.sync_started_at.is_some()
        };
        if is_in_sync {
            self.give_turn();
        }
        self.worker.lock().take();
        self.queue_placeholder(runtime);
        self.give_turn();
        // The queued work may have opened a log.
        self.worker.lock().take();
        self.set_turn(true);
    }

    fn start_log_job(&self, runtime: &Handle, latency: Time) {
        let Some(job) = self.worker.lock().as_ref().and_then(SyncWorker::take_job) else {
            return;
        };
        let worker = self.worker.clone();
        let run = move || worker.lock().as_mut().unwrap().run(job);
        if latency == 0 {
            // Saves two context switches.
            run();
        } else {
            runtime.spawn_blocking(run);
        }
    }

    /// Queues a job that ends the disk thread's turn after the work that is queued now.
    fn queue_placeholder(self: &Arc<Self>, runtime: &Handle) {
        let disk = self.clone();
        runtime.spawn_blocking(move || {
            IS_DISK_THREAD.set(true);
            FileSystem::set_current(Some(disk.file_system.clone()));
            disk.end_turn();
        });
    }

    /// Lets the disk thread run, and waits until it ends its turn.
    fn give_turn(&self) {
        self.set_turn(true);
        self.wait_for_turn(false);
    }

    /// Lets the simulation run, and waits for the disk thread's next turn.
    fn end_turn(&self) {
        self.set_turn(false);
        self.wait_for_turn(true);
    }

    fn set_turn(&self, is_disk_thread: bool) {
        self.state.lock().is_turn_of_disk_thread = is_disk_thread;
        self.turn_changed.notify_one();
    }

    fn wait_for_turn(&self, is_disk_thread: bool) {
        self.turn_changed
            .wait_while(&mut self.state.lock(), |state| {
                state.is_turn_of_disk_thread != is_disk_thread
            });
    }
}

impl SyncClock for SimulatedDisk {
    fn now(&self) -> Instant {
        self.epoch + Duration::from_millis(self.state.lock().now)
    }

    fn before_sync(&self) {
        let mut state = self.state.lock();
        if state.latency > 0 && IS_DISK_THREAD.get() {
            state.sync_started_at = Some(state.now);
            drop(state);
            self.end_turn();
            let mut state = self.state.lock();
            state.sync_started_at = None;
            if std::mem::take(&mut state.is_sync_aborted) {
                // Unlike a panic, this is not reported as a failure.
                resume_unwind(Box::new("the process has crashed"));
            }
        }
    }
}

impl Disk for SimulatedDisk {
    fn start_worker(&self, worker: SyncWorker) -> io::Result<JoinWorker> {
        *self.worker.lock() = Some(worker);
        let slot = self.worker.clone();
        Ok(Box::new(move || {
            // A start that fails drops its store, perhaps while the disk thread is using the worker.
            let worker = slot.try_lock().and_then(|mut worker| worker.take());
            Ok(worker.map_or(Ok(()), SyncWorker::run_until_closed))
        }))
    }

    fn space(&self, _: &Path) -> raftlookupd_storage::Result<FileSystemSpace> {
        let free_bytes = match self.state.lock().space {
            Space::Plenty => 1 << 30,
            Space::AlmostFull => 32 << 20,
            Space::Full => 0,
        };
        Ok(FileSystemSpace {
            free_bytes,
            total_bytes: 16 << 30,
            free_inodes: None,
        })
    }
}
