//! Tunes the program's allocator and its tokio runtime. It belongs to `main.rs`, and not to the library.

use raftlookupd::error::Error;

/// Returns more memory to the system after many small allocations, and supports heap profiles.
#[cfg(feature = "profiles")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options, which it reads before `main`. A variable in `.cargo/config.toml` could set them without unsafe
/// code, but `cargo install` ignores that file unless it is given a path.
///
/// One allocation per 512 KiB is sampled with its stack, as in Go's runtime; this cannot be enabled later. Unused memory
/// returns to the system after one second instead of ten. With the default of four arenas per core, a member is a third
/// larger and keeps growing slowly, because each arena keeps its own free space. An idle thread never empties its cache of
/// freed blocks, so that cache takes only small ones. Larger ones would hold a third of a small member's memory after deletions.
#[cfg(feature = "profiles")]
#[expect(
    unsafe_code,
    reason = "jemalloc finds its options by the name of a symbol"
)]
// SAFETY: jemalloc declares this symbol as a weak `const char *` for programs to define. A reference to a byte array
// has the same layout, and this array ends with a zero.
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: &[u8; 91] =
    b"prof:true,prof_active:true,lg_prof_sample:19,dirty_decay_ms:1000,narenas:1,tcache_max:4096\0";

/// Starts the thread with which jemalloc returns unused memory. Without it, that happens only during allocations, so a quiet
/// member would count freed memory for a minute, and stay read-only. In `ALLOCATOR_OPTIONS`, each command would start it too.
#[cfg(feature = "profiles")]
pub(crate) fn start_allocator_thread() {
    use tikv_jemalloc_ctl::{background_thread, max_background_threads};
    // jemalloc has no such thread on macOS.
    if let Err(error) =
        max_background_threads::write(1).and_then(|()| background_thread::write(true))
    {
        tracing::debug!(%error, "the allocator returns unused memory only during allocations");
    }
}

/// A busy worker asks the kernel for ready sockets after this many tasks. It is tokio's default.
const EVENT_INTERVAL: u32 = 61;

/// How many ready sockets a worker takes at once. With tokio's default of 1,024, a fleet that connects overflows the workers'
/// queues. The overflow is served only rarely, so that some nsqds wait many times as long as others. With a number below
/// [`EVENT_INTERVAL`], the backlog stays in the kernel, which keeps it in order.
const MAX_IO_EVENTS_PER_TICK: usize = 32;

/// Runs the program's work on this many threads.
pub(crate) fn block_on<T, E: From<Error>>(
    workers: usize,
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(workers)
        .event_interval(EVENT_INTERVAL)
        .max_io_events_per_tick(MAX_IO_EVENTS_PER_TICK)
        .enable_all()
        .build()
        .map_err(|source| Error::System {
            action: "start the runtime",
            source,
        })?;
    let result = runtime.block_on(future);
    // Blocking tasks must not delay the exit.
    runtime.shutdown_background();
    result
}
