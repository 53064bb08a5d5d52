//! Simulates three owners with their registries, a log, nsqds and faults, in one thread and in
//! virtual time.
//!
//! A seed determines everything: [`actions`] generates the actions and their times, and [`world`] runs them for some
//! minutes, heals all faults, and waits until nothing changes. [`checks`] verifies these properties against an oracle
//! ([`oracle`]) that only sees the external behaviour:
//!
//! - An acknowledged REGISTER stays in the registry while its session is open and its member is
//!   present, unless the name is unregistered or deleted.
//! - A healthy member records exactly the names of its open sessions within seconds, and its
//!   periodic checks never find anything to repair.
//! - Names that every present member has withdrawn are removed in time. A running nsqd loses no
//!   name that it has not unregistered, unless its sessions have ended at all present members.
//! - A close counts until a member hears from the nsqd again. While it counts, only a member that can commit keeps the
//!   nsqd listed ([`stops`]).
//! - Any other nsqd that has stopped is unlisted within a minute, unless a member that is away holds it.
//! - A member that has its data lists every nsqd with a live session there, whether or not it can commit ([`pending`]).
//! - A name that a member has refused outlives its session, and does not return after its deletion.
//! - In half of the seeds, commands get `OK` on receipt. The next lookup at the same member shows them ([`receipts`]).
//! - With receipts and healthy members, no earlier REGISTER undoes a deletion at any member ([`deletions`]).
//! - A command, timeout or tick that changes the pending registrations also changes their [`revision`].
//! - Ephemeral names are removed with their last claim, and no other name goes that nobody has deleted ([`losses`]).
//! - A member deletes a name only if it was deleted on its last nsqd, or revived after a deletion ([`member_deletions`]), and
//!   never one that is pinned or declared ([`pins`]).
//! - After each step, the owner's own invariants hold.
//! - All registries are equal at the same log index.
//! - At the end, each nsqd is listed for exactly the names of its open sessions, nothing is
//!   undecided, and the log does not grow.
//!
//! `SIM_SEEDS=50000 cargo test --profile checked --test owner simulation -- --nocapture` runs more seeds,
//! starting at `SIM_FIRST`; with `SIM_ALL` it lists all that fail. `SIM_SEED=7` runs one seed
//! and, without `SIM_UNSHRUNK`, reduces it to the actions that cause the failure; `SIM_TRACE` prints its events.

mod actions;
mod checks;
mod connection;
mod deletions;
mod losses;
mod member_deletions;
mod names;
mod node;
mod nsqd;
mod oracle;
mod pending;
mod pins;
mod receipts;
mod replication;
mod revision;
mod rogue_client;
mod shrink;
mod stops;
mod world;

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;
use std::time::Instant;

use actions::{
    Conditions, TimedAction, generate_actions, generate_deletions_on_nsqds,
    generate_raced_member_deletions, generate_racing_deletions,
};
use raftlookupd::config::NsqdAck;
use raftlookupd_test_kit::sample;
use raftlookupd_test_kit::seeds;
use world::Violation;

/// Default number of seeds, which take some seconds without optimization.
const DEFAULT_SEED_COUNT: u64 = 20;

thread_local! {
    static EXPECTS_PANIC: Cell<bool> = const { Cell::new(false) };
}

/// Runs a world, and returns its failure, if any.
fn failure_of(conditions: Conditions, actions: &[TimedAction]) -> Option<Violation> {
    let kind = "panic";
    catch_panic(|| world::run(conditions, actions.to_vec(), false).violation)
        .unwrap_or_else(|text| Some(Violation { kind, text }))
}

/// Catches a panic and returns its message, without printing it.
fn catch_panic<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default_hook = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            if !EXPECTS_PANIC.get() {
                default_hook(panic);
            }
        }));
    });
    EXPECTS_PANIC.set(true);
    let result = panic::catch_unwind(AssertUnwindSafe(run));
    EXPECTS_PANIC.set(false);
    result.map_err(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        text.unwrap_or_default()
    })
}

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

fn is_env_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some()
}

#[test]
fn the_registry_matches_the_open_sessions() {
    if let Some(seed) = env_number("SIM_SEED") {
        return shrink_and_print(seed);
    }
    let seeds = seeds::from_environment(DEFAULT_SEED_COUNT);
    let started = Instant::now();
    let mut failed = Vec::new();
    for seed in seeds.clone() {
        if let Some(Violation { kind, text }) =
            failure_of(Conditions::from_seed(seed), &generate_actions(seed))
        {
            println!("seed {seed}: {kind}: {text}");
            failed.push(seed);
            if !is_env_set("SIM_ALL") {
                break;
            }
        }
    }
    let took = started.elapsed().as_secs_f64();
    println!("seeds {seeds:?} in {took:.1} s, {} failed", failed.len());
    assert!(
        failed.is_empty() || !is_env_set("SIM_ALL"),
        "these seeds fail: {failed:?}"
    );
    if let Some(seed) = failed.first() {
        shrink_and_print(*seed);
        panic!("seed {seed} does not fail every time");
    }
}

#[test]
fn no_deletion_overtakes_a_register_that_was_answered_on_receipt_sampled() {
    for seed in seeds::from_environment(sample::count(5, 20)) {
        let conditions = Conditions {
            nsqd_ack: NsqdAck::Receipt,
            ..Conditions::from_seed(seed)
        };
        if let Some(Violation { kind, text }) =
            failure_of(conditions, &generate_racing_deletions(seed))
        {
            panic!("seed {seed}: {kind}: {text}");
        }
    }
}

#[test]
fn a_channel_that_was_deleted_on_all_nsqds_goes_sampled() {
    for seed in seeds::from_environment(sample::count(5, 40)) {
        let conditions = Conditions {
            has_duplicate_addresses: false,
            has_slow_links: false,
            ..Conditions::from_seed(seed)
        };
        let mut world = world::run(conditions, generate_deletions_on_nsqds(seed), false);
        world.check_member_deletions_are_done();
        if let Some(Violation { kind, text }) = world.violation {
            panic!("seed {seed}: {kind}: {text}");
        }
    }
}

#[test]
fn a_use_outlasts_the_deletion_that_it_races_sampled() {
    for seed in seeds::from_environment(sample::count(5, 40)) {
        let actions = generate_raced_member_deletions(seed);
        if let Some(Violation { kind, text }) = failure_of(Conditions::from_seed(seed), &actions) {
            panic!("seed {seed}: {kind}: {text}");
        }
    }
}

/// Prints a minimal list of actions that fails like this seed.
fn shrink_and_print(seed: u64) {
    let conditions = Conditions::from_seed(seed);
    let Some(Violation { kind, text }) = failure_of(conditions, &generate_actions(seed)) else {
        println!("seed {seed} does not fail");
        return;
    };
    // Shrinking takes minutes if the failure depends on exact times.
    let (conditions, actions) = if is_env_set("SIM_UNSHRUNK") {
        (conditions, generate_actions(seed))
    } else {
        shrink::shrink(conditions, generate_actions(seed), kind)
    };
    println!("seed {seed} fails: {kind}: {text}\n{conditions:?}");
    for (at, action) in &actions {
        println!("{:4}.{:03} {action:?}", at / 1000, at % 1000);
    }
    if is_env_set("SIM_TRACE")
        && let Ok(world) = catch_panic(|| world::run(conditions, actions, true))
    {
        for line in world.trace.into_iter().flatten() {
            println!("{line}");
        }
    }
    panic!("SIM_SEED={seed} SIM_TRACE=1 cargo test --test owner simulation -- --nocapture");
}
