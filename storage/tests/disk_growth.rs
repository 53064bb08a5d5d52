//! Tests that steady changes do not make the files grow: the space of purged entries and released
//! rows is reused.
//!
//! Two well-known projects dropped sled over disk growth.

use crate::support::{RegistryDriver, append, attach, claim, entry, release};
use raftlookupd_storage::data_dir::{DiskUsage, Store};
use raftlookupd_test_kit::sample;

/// The number of entries that stay in the log.
const RETAINED_ENTRIES: u64 = 100;

const BATCHES_PER_ROUND: u64 = 150;

/// The registry may grow to at most twice its size after this many rounds.
const WARM_UP_ROUNDS: u64 = 4;
const ROUNDS: u64 = 20;

/// The maximum size of the log's files: the retained entries, those before them in the same segment, those after them
/// in the next, and a segment that is just being removed.
const MAX_LOG_BYTES: u64 = 3 * (4 << 20) + RETAINED_ENTRIES * 6000;

#[test]
fn churn_stays_within_bounds_sampled() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path()).unwrap();
    let (log, checkpoint) = (store.log(), store.checkpoint());
    let mut driver = RegistryDriver::default();
    driver.apply(&checkpoint, vec![attach()]);
    let mut next = 0;
    let mut written = 0;
    let mut bound = u64::MAX;
    for round in 0..sample::count(WARM_UP_ROUNDS + 2, ROUNDS) {
        for batch in 0..BATCHES_PER_ROUND {
            append(&log, vec![entry(next, 6000)]);
            written += 6000;
            next += 1;
            let topics: Vec<String> = (0..10)
                .map(|n| format!("topic-{}", (batch * 10 + n) % 500))
                .collect();
            let claims = topics.iter().flat_map(|topic| {
                [
                    claim(topic, Some("channel#ephemeral")),
                    claim(&format!("{topic}#ephemeral"), None),
                ]
            });
            let releases = topics
                .iter()
                .flat_map(|topic| [release(topic), release(&format!("{topic}#ephemeral"))]);
            for events in [claims.collect(), releases.collect()] {
                driver.apply(&checkpoint, events);
                // Otherwise, claims that are released at once would never be written.
                driver.write(&checkpoint);
            }
            if next > RETAINED_ENTRIES && next % 50 == 0 {
                log.purge(next - RETAINED_ENTRIES, b"").unwrap();
            }
        }
        let on_disk = DiskUsage::measure(dir.path()).unwrap();
        let (in_log, registry) = (on_disk.log, on_disk.tables);
        println!(
            "round {round}: {written} bytes of entries written, {in_log} + {registry} on disk"
        );
        if round == WARM_UP_ROUNDS {
            bound = 2 * registry;
        }
        assert!(registry <= bound, "round {round}: {registry} bytes of rows");
        assert!(
            in_log <= MAX_LOG_BYTES,
            "round {round}: {in_log} bytes of log"
        );
    }
    assert_eq!(log.live_entries(), RETAINED_ENTRIES - 1);
    store.close().unwrap();
}
