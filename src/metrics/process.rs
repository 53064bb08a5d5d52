//! Exposes this process: its version and resource usage, the latter under the conventional names; its files and disk;
//! when certificates expire; and scheduled backups.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftlookupd_raft::storage::error::IoErrorCounts;
use raftlookupd_raft::storage::memory::parse_proc_size;
use raftlookupd_raft::storage::snapshot::SnapshotCounts;
use raftlookupd_raft::{NodeMetrics, Status};
use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use crate::metrics::encode::Encoder;
use crate::version;

pub(super) fn encode_process(encoder: &mut Encoder, started_at: SystemTime) {
    let mut build_info = encoder.gauge_family(
        "nsqlookup_build_info",
        "Always 1; labels are raftlookupd's version and commit, and the nsqlookupd version spoken",
    );
    let versions = [
        ("version", version::RAFTLOOKUPD_VERSION),
        ("commit", version::COMMIT),
        ("nsqlookupd", version::NSQLOOKUPD_VERSION),
    ];
    build_info.sample(&versions, 1);
    let started = started_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    encoder.gauge(
        "process_start_time_seconds",
        "Start time of the process since the Unix epoch, in seconds",
        started.as_secs_f64(),
    );
    encoder.counter(
        "process_cpu_seconds_total",
        "User and system processor time spent, in seconds",
        cpu_time().as_secs_f64(),
    );
    encode_open_files(encoder);
    encode_memory(encoder);
}

fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn encode_open_files(encoder: &mut Encoder) {
    // Only Linux has this directory.
    if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
        encoder.gauge(
            "process_open_fds",
            "Number of open file descriptors",
            open.count(),
        );
    }
    if let Some(limit) = getrlimit(Resource::Nofile).current {
        encoder.gauge(
            "process_max_fds",
            "Maximum number of open file descriptors",
            limit,
        );
    }
}

fn encode_memory(encoder: &mut Encoder) {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else {
        return;
    };
    if let Some(bytes) = parse_proc_size("VmRSS:", &status) {
        encoder.gauge(
            "process_resident_memory_bytes",
            "Resident memory size, in bytes",
            bytes,
        );
    }
    if let Some(bytes) = parse_proc_size("VmSize:", &status) {
        encoder.gauge(
            "process_virtual_memory_bytes",
            "Virtual memory size, in bytes",
            bytes,
        );
    }
}

pub(super) fn encode_disk(encoder: &mut Encoder, status: &Status, node_metrics: &NodeMetrics) {
    encoder.gauge(
        "nsqlookup_raft_log_bytes",
        "Size of the log without purged entries, in bytes",
        status.log_bytes,
    );
    encoder.duration_histogram(
        "nsqlookup_raft_log_sync_duration_seconds",
        "Duration of log syncs, which delay every acknowledgement",
        &status.sync_durations,
    );
    if let Some(bytes) = node_metrics.disk_usage {
        encoder.gauge_by_label(
            "nsqlookup_storage_size_bytes",
            "Size of this member's files by part: log, snapshots, tables, in bytes",
            "part",
            [
                ("log", bytes.log),
                ("snapshots", bytes.snapshots),
                ("tables", bytes.tables),
            ],
        );
    }
    encoder.gauge(
        "nsqlookup_disk_free_bytes",
        "Free disk space at the data path, in bytes",
        status.disk_free_bytes,
    );
    encoder.gauge(
        "nsqlookup_read_only",
        "1 while this member accepts only deletions and tombstones because its disk or memory is almost full",
        u8::from(status.read_only),
    );
    encoder.gauge(
        "nsqlookup_registry_rebuilt",
        "1 if this member rebuilt the registry's tables when it started, as it does after damage or a full disk",
        u8::from(status.registry_rebuilt),
    );
    encode_snapshots(encoder, &node_metrics.snapshots);
    encode_scrub(encoder, status);
}

/// Writes the I/O errors, which also occur before the registry has loaded.
pub(super) fn encode_io_errors(encoder: &mut Encoder, errors: IoErrorCounts) {
    encoder.counter_by_label(
        "nsqlookup_storage_errors_total",
        "File operations that the system reported as failed, by kind: read, write, sync",
        "op",
        [
            ("read", errors.read),
            ("write", errors.write),
            ("sync", errors.sync),
        ],
    );
}

fn encode_snapshots(encoder: &mut Encoder, snapshots: &SnapshotCounts) {
    encoder.counter_by_label(
        "nsqlookup_snapshots_total",
        "Snapshots by result: taken, failed, installed (received from another member)",
        "result",
        [
            ("taken", snapshots.write_times.total()),
            ("failed", snapshots.failed),
            ("installed", snapshots.installed),
        ],
    );
    encoder.duration_histogram(
        "nsqlookup_snapshot_duration_seconds",
        "Time to write a snapshot, which delays neither reads nor writes",
        &snapshots.write_times,
    );
}

fn encode_scrub(encoder: &mut Encoder, status: &Status) {
    let scrubbed = status.scrub_counts;
    encoder.gauge(
        "nsqlookup_scrub_finished_timestamp_seconds",
        "Unix time of the last complete check of log and snapshot files; 0 if none",
        scrubbed.last_finished_at,
    );
    encoder.counter(
        "nsqlookup_scrub_read_bytes_total",
        "Bytes checked for damage",
        scrubbed.bytes_read,
    );
    encoder.counter_by_label(
        "nsqlookup_scrub_damage_total",
        "Damage found on disk and repaired, by part: snapshot, log, tables",
        "part",
        [
            ("snapshot", scrubbed.damaged_snapshots),
            ("log", scrubbed.log_damage),
            ("tables", scrubbed.table_damage),
        ],
    );
}

pub(super) fn encode_certificates(encoder: &mut Encoder, periods: &BTreeMap<&str, Range<u64>>) {
    encoder.gauge_by_label(
        "nsqlookup_certificate_expiry_timestamp_seconds",
        "Unix time at which a certificate expires, in seconds, by the flag that names its file",
        "file",
        periods.iter().map(|(flag, period)| (*flag, period.end)),
    );
    encoder.gauge_by_label(
        "nsqlookup_certificate_not_before_timestamp_seconds",
        "Unix time from which that certificate is valid, in seconds",
        "file",
        periods.iter().map(|(flag, period)| (*flag, period.start)),
    );
}

#[derive(Debug, Default)]
pub(crate) struct BackupMetrics {
    /// In seconds.
    last_success: AtomicU64,
    failures: AtomicU64,
}

impl BackupMetrics {
    pub(crate) fn record_success(&self, seconds: u64) {
        self.last_success.store(seconds, Ordering::Relaxed);
    }

    pub(crate) fn record_failure(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn encode(&self, encoder: &mut Encoder) {
        encoder.gauge(
            "nsqlookup_backup_last_success_timestamp_seconds",
            "Unix time of the newest scheduled backup in this member's backup directory, in seconds; 0 if there \
             is none",
            self.last_success.load(Ordering::Relaxed),
        );
        encoder.counter(
            "nsqlookup_backup_failures_total",
            "Scheduled backups that failed at this member",
            self.failures.load(Ordering::Relaxed),
        );
    }
}
