//! Injects faults while nsqds, operators and consumers use a cluster, and checks that their observations were possible
//! with one nsqlookupd. Members die, hang, lose their connections and disks, and are removed, replaced, moved and
//! copied. Afterwards, two healthy members must accept writes while the third member or its links stay broken.
//!
//! `FAULT_SECONDS` sets the duration, `FAULT_SEED` repeats a schedule of faults, and `FAULT_ONLY`
//! selects the faults whose names contain it. With odd seeds, members use `--read-lease`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

mod support;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use support::fault_run::FaultRun;
use support::faults::{Fault, FaultyCluster};
use support::multi_session_nsqd::run_two_session_nsqd;
use support::short_lived_nsqds::run_short_lived_nsqds;
use support::timing::DEFAULT_ELECTION_TIMEOUT_FLAG;
use support::wait_until;
use support::workload::{FinalRegistrations, NsqdWriter, lists_host, run_consumer, run_operator};

/// Number of nsqds that connect to one member each.
const NSQD_COUNT: usize = 6;

/// Number of concurrent nsqds that connect to all members.
const SHORT_LIVED_NSQD_COUNT: u64 = 3;

/// Shorter runs, in seconds, skip faults that last more than a minute.
const MIN_SECONDS_FOR_LONG_FAULTS: u64 = 600;

/// Longer runs end with more checks that a majority accepts writes.
const SECONDS_PER_MAJORITY_CHECK: u64 = 60;

/// Stops the run when dropped, so that a failed check does not wait indefinitely.
struct StopGuard<'a>(&'a FaultRun);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

fn env_number(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().unwrap())
}

#[test]
fn history_is_linearizable_during_faults() {
    let seconds = env_number("FAULT_SECONDS").unwrap_or(30);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let seed = env_number("FAULT_SEED").unwrap_or(now.as_secs());
    let only = std::env::var("FAULT_ONLY").unwrap_or_default();
    println!(
        "FAULT_SEED={seed} FAULT_SECONDS={seconds} FAULT_ONLY='{only}' \
         cargo test --release --test faults -- --nocapture"
    );
    let mut rng = StdRng::seed_from_u64(seed);
    let mut faults = Fault::ALL.to_vec();
    let fits = |fault: &Fault| {
        fault.extra_duration() < Duration::from_secs(10)
            || seconds >= MIN_SECONDS_FOR_LONG_FAULTS
            || !only.is_empty()
    };
    faults.retain(|fault| fault.name().contains(&only) && fits(fault));

    let leases = format!("--read-lease={}", seed % 2 == 1);
    let mut faulty = FaultyCluster::start(&[
        "--snapshot-count=2000",
        &leases,
        DEFAULT_ELECTION_TIMEOUT_FLAG,
    ]);
    let ports = faulty.ports();
    let run = FaultRun::new(3, NSQD_COUNT);
    let mut injected: BTreeMap<&str, usize> = BTreeMap::new();
    let started = Instant::now();

    let final_registrations: Vec<FinalRegistrations> =
        std::thread::scope(|threads| {
            let mut writers: Vec<_> = (0..NSQD_COUNT)
                .map(|number| NsqdWriter::new(&run, ports[number % 3], number, seed))
                .map(|writer| threads.spawn(|| writer.run()))
                .collect();
            let (run, ports) = (&run, &ports);
            writers.extend(
                ports
                    .iter()
                    .map(|at| threads.spawn(|| run_two_session_nsqd(run, *at, seed))),
            );
            let each = 0..SHORT_LIVED_NSQD_COUNT;
            writers.extend(each.map(|number| {
                threads.spawn(move || run_short_lived_nsqds(run, ports, number, seed))
            }));
            for at in ports.iter().copied() {
                threads.spawn(move || run_consumer(run, at, seed));
                threads.spawn(move || run_operator(run, at, seed));
            }
            {
                let _stop_guard = StopGuard(run);
                // Inject every fault once, and then choose faults at random.
                let mut next = faults.clone();
                next.shuffle(&mut rng);
                while started.elapsed() < Duration::from_secs(seconds) {
                    let fault = next
                        .pop()
                        .unwrap_or_else(|| *faults.choose(&mut rng).unwrap());
                    let duration = fault.extra_duration()
                        + Duration::from_millis(rng.random_range(300..2_500));
                    let at = started.elapsed();
                    faulty.inject(fault, duration, run, &mut rng);
                    let recovery_time = (started.elapsed() - at).saturating_sub(duration);
                    println!(
                        "{at:>8.1?} {} for {duration:?}, mended in {recovery_time:.1?}",
                        fault.name()
                    );
                    *injected.entry(fault.name()).or_default() += 1;
                    std::thread::sleep(Duration::from_millis(rng.random_range(100..1_000)));
                }
            }
            writers
                .into_iter()
                .map(|writer| writer.join().unwrap())
                .collect()
        });

    let violations = run.violations();
    print_summary(&run, &injected, violations.len());
    assert!(violations.is_empty(), "{violations:#?}");
    assert_eq!(
        run.failed_reads_without_fault.load(Ordering::Relaxed),
        0,
        "a lookup failed at a member that nothing had happened to"
    );
    assert!(run.reads.load(Ordering::Relaxed) > 100 && run.writes.load(Ordering::Relaxed) > 100);
    check_final_state(&faulty, &final_registrations);
    for _ in 0..=seconds / SECONDS_PER_MAJORITY_CHECK {
        faulty.check_majority_liveness(&mut rng);
    }
}

fn print_summary(run: &FaultRun, injected: &BTreeMap<&str, usize>, violations: usize) {
    println!(
        "\n{:<18} {:>8} {:>12} {:>12}",
        "fault", "injected", "write gap", "lookup gap"
    );
    for (fault, gaps) in run.gaps() {
        let times = injected.get(fault).copied().unwrap_or(0);
        println!(
            "{fault:<18} {times:>8} {:>12.1?} {:>12.1?}",
            gaps.write, gaps.lookup
        );
    }
    let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
    println!(
        "{} faults, {} writes ({} unknown) and {} refused, \
         {} lookups ({} stale) and {} unanswered ({} by members in good health), \
         {violations} violations",
        injected.values().sum::<usize>(),
        count(&run.writes),
        count(&run.unknown_writes),
        count(&run.refused_writes),
        count(&run.reads),
        count(&run.stale_reads),
        count(&run.failed_reads),
        count(&run.failed_reads_without_fault),
    );
}

/// Checks that every member lists exactly the nsqds' topics, and that all have the same state.
fn check_final_state(faulty: &FaultyCluster, final_registrations: &[FinalRegistrations]) {
    for nsqd in final_registrations {
        for (topic, is_registered) in &nsqd.registered {
            for member in &faulty.cluster.members {
                let what = format!("{topic} at {}, {}: {is_registered}", member.name, nsqd.host);
                wait_until(&what, || {
                    let target = format!("/lookup?topic={topic}&consistency=linearizable");
                    let found = member.get(&target);
                    found.is_some_and(|found| {
                        [200, 404].contains(&found.status)
                            && lists_host(&found, &nsqd.host) == *is_registered
                    })
                });
            }
        }
    }
    faulty.wait_expected_members();
    let hashes = faulty.cluster.state_hashes();
    assert!(
        hashes.windows(2).all(|pair| pair[0] == pair[1]),
        "{hashes:?}"
    );
}
