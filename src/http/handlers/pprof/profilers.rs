//! Takes profiles, and encodes them for `go tool pprof`. For a CPU profile, a signal interrupts the running thread a
//! hundred times per second of CPU time. A heap profile has the live allocations among those that jemalloc has sampled.

use std::fmt::Display;
use std::io::{self, Write};
use std::time::Duration;

use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use pprof::protos::{Mapping, Message, Profile};
use pprof::{Error, ProfilerGuard, ProfilerGuardBuilder};
use tokio::runtime::Handle;

use crate::http::error::ProfileError;

/// Samples per second of CPU time, as in Go's runtime.
const SAMPLE_FREQUENCY_HZ: i32 = 100;

/// Code that is not sampled, because it may hold locks that stack unwinding needs.
const BLOCKLIST: [&str; 4] = ["libc", "libgcc", "pthread", "vdso"];

/// The profiler's own frames at the top of each stack, which `go tool pprof` drops.
const PROFILER_FRAMES: &str = "perf_signal_handler|.*pprof::backtrace::.*";

/// Samples the whole process for this time, or until the future is dropped.
pub(super) async fn cpu(duration: Duration) -> Result<Vec<u8>, ProfileError> {
    // The first start reads the program's symbols, which takes a moment.
    let guard = tokio::task::spawn_blocking(start).await;
    let running = RunningProfile::new(guard.map_err(|error| log_failure(&error))??);
    tokio::time::sleep(duration).await;
    let profile = tokio::task::spawn_blocking(move || running.finish()).await;
    profile.map_err(|error| log_failure(&error))?
}

/// A profile that is being taken, until it is dropped.
struct RunningProfile {
    guard: Option<ProfilerGuard<'static>>,
    runtime: Handle,
}

impl RunningProfile {
    fn new(guard: ProfilerGuard<'static>) -> Self {
        RunningProfile {
            guard: Some(guard),
            runtime: Handle::current(),
        }
    }

    fn finish(mut self) -> Result<Vec<u8>, ProfileError> {
        self.guard
            .take()
            .map_or(Err(ProfileError::Failed), |guard| finish(&guard))
    }
}

impl Drop for RunningProfile {
    fn drop(&mut self) {
        if let Some(guard) = self.guard.take() {
            // Resetting the profiler's tables takes too long for a thread that serves sockets.
            self.runtime.spawn_blocking(move || drop(guard));
        }
    }
}

fn start() -> Result<ProfilerGuard<'static>, ProfileError> {
    ProfilerGuardBuilder::default()
        .frequency(SAMPLE_FREQUENCY_HZ)
        .blocklist(&BLOCKLIST)
        .build()
        .map_err(|error| match error {
            Error::Running => ProfileError::CpuInUse,
            error => log_failure(&error),
        })
}

fn finish(guard: &ProfilerGuard<'_>) -> Result<Vec<u8>, ProfileError> {
    let mut profile = guard
        .report()
        .build()
        .and_then(|report| report.pprof())
        .map_err(|error| log_failure(&error))?;
    add_executable_mapping(&mut profile);
    encode(profile, PROFILER_FRAMES).map_err(|error| log_failure(&error))
}

/// Adds the program's path; `go tool pprof` warns if it is missing.
fn add_executable_mapping(profile: &mut Profile) {
    let path = std::env::current_exe().unwrap_or_default();
    profile.mapping = vec![Mapping {
        id: 1,
        filename: intern(profile, &path.to_string_lossy()),
        ..Mapping::default()
    }];
    for location in &mut profile.location {
        location.mapping_id = 1;
    }
}

/// The allocator's own frames at the top of each stack, which `go tool pprof` drops.
const ALLOCATOR_FRAMES: &str =
    "_rjem_.*|prof_.*|do_rallocx|.*tikv_jemallocator::Jemalloc.*|__rustc::.*";

/// Returns the live allocations by allocating stack.
pub(super) async fn heap() -> Result<Vec<u8>, ProfileError> {
    // Absent if _RJEM_MALLOC_CONF=prof:false is set, or jemalloc was built without our settings.
    let mut control = jemalloc_pprof::PROF_CTL
        .clone()
        .ok_or(ProfileError::HeapSamplingDisabled)?
        .try_lock_owned()
        .map_err(|_| ProfileError::HeapInUse)?;
    let profile = tokio::task::spawn_blocking(move || {
        let profile = control.dump_pprof().map_err(|error| log_failure(&error))?;
        let profile = decode(&profile).map_err(|error| log_failure(&error))?;
        encode(profile, ALLOCATOR_FRAMES).map_err(|error| log_failure(&error))
    });
    profile.await.map_err(|error| log_failure(&error))?
}

/// Encodes as gzipped protobuf, like Go's runtime. The tool drops calls that match `drop_frames`
/// (an RE2 expression for whole names) from the top of each stack.
fn encode(mut profile: Profile, drop_frames: &str) -> io::Result<Vec<u8>> {
    profile.drop_frames = intern(&mut profile, drop_frames);
    for mapping in &mut profile.mapping {
        // Otherwise a tool that finds the program's file replaces our symbol names with worse ones.
        mapping.has_functions = true;
        mapping.has_filenames = true;
        mapping.has_line_numbers = true;
    }
    let mut gzip = GzEncoder::new(Vec::new(), Compression::default());
    gzip.write_all(&profile.encode_to_vec())?;
    gzip.finish()
}

/// Adds a string to the profile, and returns its index.
fn intern(profile: &mut Profile, text: &str) -> i64 {
    profile.string_table.push(text.to_string());
    i64::try_from(profile.string_table.len() - 1).unwrap_or(0)
}

/// The reverse of [`encode`], for profiles made by a library.
fn decode(bytes: &[u8]) -> io::Result<Profile> {
    let mut gzip = GzDecoder::new(Vec::new());
    gzip.write_all(bytes)?;
    Ok(Profile::decode(gzip.finish()?.as_slice())?)
}

/// Logs why a profile could not be taken.
fn log_failure(error: &dyn Display) -> ProfileError {
    tracing::warn!(%error, "no profile");
    ProfileError::Failed
}
