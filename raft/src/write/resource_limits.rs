//! Makes a member read-only while its disk or memory is almost full, before it is actually full.
//!
//! A full disk stops the member, and disks of equal size fill up together. Below the limit, registrations are refused.
//! Events that unlist a name or an nsqd are still accepted, and a follower still accepts the leader's entries. Below a
//! quarter of the limit, nothing is appended. If the leader's disk is almost full, its followers refuse the same writes
//! as the leader. A disk without free inodes counts as full, because it can hold no further segment or snapshot.
//!
//! A member that runs out of memory is killed, and killed again after each start, because its registry is still as
//! large. Any client that may register could cause that. So a member whose memory is almost full refuses the same
//! writes as a member that is low on disk space.
//!
//! # Is there room?
//!
//! Nine rules answer this question. They stay separate, because each protects something else. With 10 MiB free on a large
//! disk, for example, the member refuses entries, but may still campaign.
//!
//! | step | is taken only if | rule |
//! |---|---|---|
//! | accept registrations; accept any entry | the free space is above the limit; above a quarter of the limit | `next_level` in [`thresholds`] |
//! | campaign, and so append an entry | the member accepts entries, or 2 MiB and an inode are free | [`ResourceLimits::has_room_to_append`] |
//! | start on a disk that seems to have that room | a trial shows that the log can grow | `check_can_grow` in `storage/src/wal/raft_log.rs` |
//! | write a snapshot | it fits, and leaves 2 MiB to a log that may grow | `check_fits` in `storage/src/snapshot.rs` |
//! | take a snapshot early, on an almost full disk | the log is larger than a segment, and than the newest snapshot | `frees_space` in `raft/src/maintenance/compaction.rs` |
//! | take a snapshot for a backup | the member accepts entries | `backup` in `raft/src/node/handle.rs` |
//! | write to the tables | three times the content fits, and leaves the log its room | `required_space` in `storage/src/checkpoint.rs` |
//! | rewrite tables that were given up | they fit beside another snapshot. On an almost full disk, they must also fit into the space of the old tables | `request_rewrite_if_it_fits` in the same file |
//! | shrink the tables | a second set of the same size fits | `has_resources_to_shrink` in the same file |

mod thresholds;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use raftlookupd_storage::data_dir::DiskUsage;
use raftlookupd_storage::event::Event;
use raftlookupd_storage::fs::durable::FileSystemSpace;
use raftlookupd_storage::memory;
use raftlookupd_storage::wal::Disk;

use crate::health::Alarm;
use crate::peer::message::DiskState;
use thresholds::{effective_min_free, exceeds_memory_limit, inode_level, is_removal, next_level};

pub(crate) use thresholds::SpaceLevel;

/// Interval between measurements.
const MEASURE_INTERVAL: Duration = Duration::from_millis(500);

/// The default memory limit, in quarters of the available memory. The rest is for responses and snapshots.
const DEFAULT_MAX_MEMORY_QUARTERS: u64 = 3;

/// Tracks this member's free disk space and memory use against their limits.
pub(crate) struct ResourceLimits {
    disk: Arc<dyn Disk>,
    data_path: PathBuf,
    /// The configured limit; `None` for the default.
    configured_min_free: Option<u64>,
    level: AtomicU8,
    /// The last measurement of the disk.
    space: Mutex<FileSystemSpace>,
    /// The memory that this process may use, in bytes; 0 for no limit, and `None` for the default.
    configured_max_memory: Option<u64>,
    is_memory_full: AtomicBool,
    /// Whether the leader, if it is another member, has little space.
    is_leader_low_on_space: AtomicBool,
    is_sync_hanging: AtomicBool,
}

impl ResourceLimits {
    /// `limit` is the number of bytes that must stay free on the disk of the data path, and `max_memory_bytes` is the
    /// memory that the process may use. `None` selects the default.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        data_path: PathBuf,
        limit: Option<u64>,
        max_memory_bytes: Option<u64>,
    ) -> ResourceLimits {
        let limits = ResourceLimits {
            disk,
            data_path,
            configured_min_free: limit,
            level: AtomicU8::new(SpaceLevel::Enough as u8),
            space: Mutex::default(),
            configured_max_memory: max_memory_bytes,
            is_memory_full: AtomicBool::new(false),
            is_leader_low_on_space: AtomicBool::new(false),
            is_sync_hanging: AtomicBool::new(false),
        };
        limits.update();
        limits
    }

    /// Measures periodically until the member stops. Calls `on_recovery` when more kinds of events are accepted again.
    pub(crate) async fn monitor(self: Arc<Self>, on_recovery: impl Fn()) {
        loop {
            tokio::time::sleep(MEASURE_INTERVAL).await;
            let before = self.level();
            // A network volume may take seconds to report its free space, and heartbeats must not wait for that.
            let space = self.clone();
            if let Err(error) = tokio::task::spawn_blocking(move || space.update()).await {
                tracing::debug!(%error, "free space was not measured");
            }
            if self.level() < before {
                on_recovery();
            }
        }
    }

    pub(crate) fn level(&self) -> SpaceLevel {
        if self.is_memory_full() {
            self.disk_level().max(SpaceLevel::Low)
        } else {
            self.disk_level()
        }
    }

    /// Whether this process uses more memory than it may.
    pub(crate) fn is_memory_full(&self) -> bool {
        self.is_memory_full.load(Ordering::Acquire)
    }

    /// The level of the disk alone.
    pub(crate) fn disk_level(&self) -> SpaceLevel {
        match self.level.load(Ordering::Acquire) {
            0 => SpaceLevel::Enough,
            1 => SpaceLevel::Low,
            _ => SpaceLevel::Exhausted,
        }
    }

    pub(crate) fn set_sync_hanging(&self, is_hanging: bool) {
        self.is_sync_hanging.store(is_hanging, Ordering::Release);
    }

    /// The disk's state, as reported to other members.
    pub(crate) fn disk_state(&self) -> DiskState {
        DiskState {
            has_space: self.level() == SpaceLevel::Enough,
            is_hanging: self.is_sync_hanging.load(Ordering::Acquire),
        }
    }

    /// Records whether the leader's disk is almost full. Returns whether more events are accepted
    /// again.
    pub(crate) fn set_leader_low_on_space(&self, low: bool) -> bool {
        let before = self.is_leader_low_on_space.swap(low, Ordering::AcqRel);
        if low && !before {
            tracing::warn!(
                "the leader's disk or memory is almost full: refusing writes other than deletes"
            );
        }
        before && !low
    }

    /// Whether the leader, if it is another member, has little space.
    pub(crate) fn is_leader_low_on_space(&self) -> bool {
        self.is_leader_low_on_space.load(Ordering::Acquire)
    }

    /// Whether only removals are accepted, because of this disk or the leader's.
    pub(crate) fn is_read_only(&self) -> bool {
        self.level() > SpaceLevel::Enough || self.is_leader_low_on_space()
    }

    /// Whether this event may be proposed.
    pub(crate) fn admits(&self, event: &Event) -> bool {
        match self.level() {
            SpaceLevel::Enough if !self.is_read_only() => true,
            SpaceLevel::Enough | SpaceLevel::Low => is_removal(event),
            SpaceLevel::Exhausted => false,
        }
    }

    /// Whether the log can certainly grow. A failed append stops the member.
    pub(crate) fn has_room_to_append(&self) -> bool {
        self.disk_level() < SpaceLevel::Exhausted || self.space.lock().has_room_for_segment()
    }

    /// The free bytes at the last measurement.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.space.lock().free_bytes
    }

    /// The alarm while the disk is almost full.
    pub(crate) fn low_disk_alarm(&self) -> Option<Alarm> {
        let (level, space) = (self.disk_level(), *self.space.lock());
        if level == SpaceLevel::Enough {
            return None;
        }
        let path = self.data_path.display().to_string();
        let needed = effective_min_free(self.configured_min_free, space);
        Some(match space.free_inodes {
            Some(free) if inode_level(level, free, needed) > SpaceLevel::Enough => {
                Alarm::NoInodes { path, free }
            }
            _ => Alarm::NoSpace {
                path,
                free: space.free_bytes,
                needed,
            },
        })
    }

    /// The size of this member's files; `None` if they cannot be measured.
    pub(crate) fn disk_usage(&self) -> Option<DiskUsage> {
        DiskUsage::measure(&self.data_path).ok()
    }

    fn update(&self) {
        self.update_memory();
        let space = match self.disk.space(&self.data_path) {
            Ok(space) => space,
            Err(error) => {
                tracing::debug!(%error, "free space unknown");
                return;
            }
        };
        *self.space.lock() = space;
        let limit = effective_min_free(self.configured_min_free, space);
        let (before, free_inodes) = (self.disk_level(), space.free_inodes);
        let by_inodes =
            free_inodes.map_or(SpaceLevel::Enough, |free| inode_level(before, free, limit));
        let level = next_level(before, space.free_bytes, limit).max(by_inodes);
        if level == before {
            return;
        }
        self.level.store(level as u8, Ordering::Release);
        let free = space.free_bytes;
        match level {
            SpaceLevel::Enough => {
                tracing::info!(free, "disk space regained: writes are accepted again");
            }
            SpaceLevel::Low => tracing::warn!(
                free,
                limit,
                free_inodes,
                "disk almost full: this member refuses writes other than deletes until space is freed"
            ),
            SpaceLevel::Exhausted => tracing::error!(
                free,
                limit,
                free_inodes,
                "disk full: this member accepts no writes, not even from the leader, until space is freed"
            ),
        }
    }

    /// The memory that this process may use now; `None` for no limit. A container or a service can be resized while it
    /// runs.
    fn max_memory_bytes(&self) -> Option<u64> {
        let default = || memory::total_bytes().map(|total| total / 4 * DEFAULT_MAX_MEMORY_QUARTERS);
        self.configured_max_memory
            .or_else(default)
            .filter(|max_bytes| *max_bytes > 0)
    }

    fn update_memory(&self) {
        let (Some(max_bytes), Some(used)) = (self.max_memory_bytes(), memory::used_bytes()) else {
            return;
        };
        let before = self.is_memory_full();
        let full = exceeds_memory_limit(used, max_bytes, before);
        self.is_memory_full.store(full, Ordering::Release);
        match (before, full) {
            (false, true) => tracing::warn!(
                used,
                limit = max_bytes,
                "memory almost full: this member refuses writes other than deletes; delete topics, or give \
                 it more memory; if this lasts after the deletions, a restart frees fragmented memory"
            ),
            (true, false) => tracing::info!(used, "memory regained: writes are accepted again"),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::resource_limits;

    #[test]
    fn deletes_are_accepted_while_space_is_low() {
        let limits = resource_limits(0);
        let topic = || "orders".to_string();
        let create = Event::CreateTopic { topic: topic() };
        let delete = Event::DeleteTopic { topic: topic() };
        for (level, expected) in [
            (SpaceLevel::Enough, (true, true)),
            (SpaceLevel::Low, (false, true)),
            (SpaceLevel::Exhausted, (false, false)),
        ] {
            limits.level.store(level as u8, Ordering::Release);
            assert_eq!((limits.admits(&create), limits.admits(&delete)), expected);
        }
        limits
            .level
            .store(SpaceLevel::Enough as u8, Ordering::Release);
        limits.is_memory_full.store(true, Ordering::Release);
        assert!(!limits.admits(&create) && limits.admits(&delete));
        limits.is_memory_full.store(false, Ordering::Release);
        assert!(!limits.set_leader_low_on_space(true));
        assert!(limits.is_read_only());
        assert!(!limits.admits(&create) && limits.admits(&delete));
        assert!(limits.set_leader_low_on_space(false));
        assert!(!limits.is_read_only() && limits.admits(&create));
        assert!(limits.disk_state().accepts_writes());
        limits.set_sync_hanging(true);
        assert!(!limits.disk_state().accepts_writes() && limits.admits(&create));
    }
}
