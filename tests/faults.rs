//! Injects faults while nsqds, operators and consumers use a cluster, and checks that their observations were possible
//! with one nsqlookupd. Members die, hang, lose their connections and disks, and are removed, replaced, moved and
//! copied. Afterwards, two healthy members must accept writes while the third member or its links stay broken,
//! and whatever health claims must be true.
//!
//! The two tests share the faults, so that each fault is injected once. With `FAULT_SECONDS`, each test continues with
//! random faults for that time. `FAULT_SEED` chooses another schedule, and `FAULT_ONLY` selects the faults whose names
//! contain it. The members have the defaults, except that an odd seed gives one of the two tests `--nsqd-ack=commit`
//! without repairs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking

mod support;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use support::faults::fault_run::FaultRun;
use support::faults::hanging_disks::HangingDisks;
use support::faults::multi_session_nsqd::run_two_session_nsqd;
use support::faults::short_lived_nsqds::run_short_lived_nsqds;
use support::faults::workload::{
    FinalRegistrations, NsqdWriter, TOMBSTONE_LIFETIME_FLAG, lists_host, run_consumer, run_operator,
};
use support::faults::{Fault, FaultyCluster};
use support::member::OK_MEANS_COMMIT;
use support::timing::{DEFAULT_ELECTION_TIMEOUT_FLAG, is_timed_run};
use support::wait_until;

/// Number of nsqds that connect to one member each.
const NSQD_COUNT: usize = 6;

/// Number of concurrent nsqds that connect to all members.
const SHORT_LIVED_NSQD_COUNT: u64 = 3;

/// A history with fewer linearizable reads or acknowledged writes would prove little.
const MIN_OPERATIONS: usize = 100;

/// Long enough for the requests of starved members, but so short that most faults of the leader cause an election.
const ELECTION_TIMEOUT_FLAG: &str = "--election-timeout=600ms..700ms";

/// Shorter runs, in seconds, skip faults that last more than ten seconds.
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
    check_faults(false);
}

#[test]
fn history_is_linearizable_during_faults_with_read_leases() {
    check_faults(true);
}

/// The faults of one test, in the order that the seed determines.
struct Schedule {
    seed: u64,
    seconds: u64,
    /// The faults that this test injects first.
    share: Vec<Fault>,
    all: Vec<Fault>,
    rng: StdRng,
}

impl Schedule {
    /// Returns the first or the second half of the schedule.
    fn from_environment(half: usize) -> Schedule {
        let seconds = env_number("FAULT_SECONDS").unwrap_or(0);
        let seed = env_number("FAULT_SEED").unwrap_or(1);
        let only = std::env::var("FAULT_ONLY").unwrap_or_default();
        println!("FAULT_SEED={seed} FAULT_SECONDS={seconds} FAULT_ONLY='{only}'");
        let fits = |fault: &Fault| {
            fault.extra_duration() < Duration::from_secs(10)
                || seconds >= MIN_SECONDS_FOR_LONG_FAULTS
                || !only.is_empty()
        };
        let mut all = Fault::ALL.to_vec();
        all.retain(|fault| fault.name().contains(&only) && fits(fault));
        let mut rng = StdRng::seed_from_u64(seed);
        all.shuffle(&mut rng);
        Schedule {
            seed,
            seconds,
            share: all.iter().copied().skip(half).step_by(2).collect(),
            all,
            rng: StdRng::seed_from_u64(rng.random::<u64>() ^ half as u64),
        }
    }

    /// Injects the faults, and returns how often each was injected.
    fn inject(
        &mut self,
        faulty: &mut FaultyCluster,
        run: &FaultRun,
    ) -> BTreeMap<&'static str, usize> {
        let (started, mut injected) = (Instant::now(), BTreeMap::new());
        let rng = &mut self.rng;
        while !self.share.is_empty() || started.elapsed() < Duration::from_secs(self.seconds) {
            let next = self.share.pop();
            let fault = next.unwrap_or_else(|| *self.all.choose(rng).unwrap());
            let duration =
                fault.extra_duration() + Duration::from_millis(rng.random_range(300..2_500));
            let at = started.elapsed();
            // A fault gets its own generator, because it draws more numbers on a faster machine.
            faulty.inject(fault, duration, run, &mut StdRng::from_rng(rng));
            let recovery_time = (started.elapsed() - at).saturating_sub(duration);
            println!(
                "{at:>8.1?} {} for {duration:?}, mended in {recovery_time:.1?}",
                fault.name()
            );
            *injected.entry(fault.name()).or_default() += 1;
            std::thread::sleep(Duration::from_millis(rng.random_range(100..600)));
        }
        wait_until("the clients have got enough responses", || {
            let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
            count(&run.reads) > count(&run.stale_reads) + MIN_OPERATIONS
                && count(&run.writes) > count(&run.unknown_writes) + MIN_OPERATIONS
        });
        injected
    }
}

fn check_faults(read_lease: bool) {
    let mut schedule = Schedule::from_environment(read_lease.into());
    let seed = schedule.seed;
    let acks_on_receipt = seed % 4 != if read_lease { 1 } else { 3 };
    let mut flags = vec![
        "--snapshot-count=500",
        if is_timed_run() {
            DEFAULT_ELECTION_TIMEOUT_FLAG
        } else {
            ELECTION_TIMEOUT_FLAG
        },
        TOMBSTONE_LIFETIME_FLAG,
    ];
    flags.extend(read_lease.then_some("--read-lease=on"));
    if !acks_on_receipt {
        flags.extend(OK_MEANS_COMMIT);
    }
    let hanging_disks = schedule
        .all
        .contains(&Fault::HangDisk)
        .then(HangingDisks::build);
    let mut faulty = FaultyCluster::start_on(hanging_disks, &flags);
    let ports = faulty.ports();
    let mut run = FaultRun::new(3, NSQD_COUNT);
    run.acks_on_receipt = acks_on_receipt;

    let (injected, final_registrations) = std::thread::scope(|threads| {
        let (run, ports) = (&run, &ports);
        let stop_guard = StopGuard(run);
        let mut writers: Vec<_> = (0..NSQD_COUNT)
            .map(|number| NsqdWriter::new(run, ports[number % 3], number, seed))
            .map(|writer| threads.spawn(|| writer.run()))
            .collect();
        for number in 0..SHORT_LIVED_NSQD_COUNT {
            writers.push(threads.spawn(move || run_short_lived_nsqds(run, ports, number, seed)));
        }
        for at in ports.iter().copied() {
            writers.push(threads.spawn(move || run_two_session_nsqd(run, at, seed)));
            threads.spawn(move || run_consumer(run, at, seed));
            threads.spawn(move || run_operator(run, at, seed));
        }
        let injected = schedule.inject(&mut faulty, run);
        // Unoptimized members need longer than a lease for a lookup.
        if read_lease && is_timed_run() {
            wait_until("a consumer has read under a lease", || {
                faulty
                    .cluster
                    .members
                    .iter()
                    .any(|member| member.metric("nsqlookup_raft_leased_reads_total") > 0)
            });
        }
        drop(stop_guard);
        let ended = writers.into_iter().map(|writer| writer.join().unwrap());
        (injected, ended.collect::<Vec<FinalRegistrations>>())
    });

    let violations = run.violations();
    print_summary(&run, &injected, violations.len());
    assert!(violations.is_empty(), "{violations:#?}");
    assert_eq!(
        run.failed_reads_without_fault.load(Ordering::Relaxed),
        0,
        "a lookup failed at a member that nothing had happened to"
    );
    check_final_state(&faulty, &final_registrations);
    for _ in 0..=schedule.seconds / SECONDS_PER_MAJORITY_CHECK {
        faulty.check_majority_liveness(&mut schedule.rng);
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
    faulty.cluster.assert_same_registry();
}
