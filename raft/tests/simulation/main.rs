//! Runs real members in a deterministic simulation, in which a seed replays a history exactly.
//!
//! Everything behind [`NodeHandle`](raftlookupd_raft::NodeHandle) is real: openraft, the peer protocol, elections,
//! membership, fencing, the barrier, the log, snapshots and sled. Time, the network, and the latency, space and durability
//! of the disks are virtual. Only one thread runs at a time, so the simulation finds no races between threads.
//!
//! Without optimization, the whole simulation takes minutes. So most tests are ignored, and run in the second tier.
//!
//! | module | purpose |
//! |---|---|
//! | [`histories`], [`lives`], [`scripts`] | short and long random histories, and those that chance rarely finds |
//! | [`invariants`] | what must hold after each step of Raft; it relies on [`observer`], [`entries`], [`reads`] and [`results`] |
//! | [`properties`], [`clients`], [`requests`], [`old_copies`], [`regions`], [`repairs`], [`timing`] | what must hold in every history |
//! | [`world`], [`faults`], [`aimed_faults`], [`data_loss`], [`operator`] | the cluster, and what can be done to it |
//! | [`process`], [`network`], [`tls`], [`disk`], [`file_system`], [`context`] | the virtual machinery |
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // tests fail by panicking
#![allow(unreachable_pub)] // the modules are private to this test program

#[cfg(not(tokio_unstable))]
compile_error!("RUSTFLAGS has replaced the flags of .cargo/config.toml: add --cfg tokio_unstable");

mod aimed_faults;
mod clients;
mod context;
mod data_loss;
mod disk;
mod entries;
mod faults;
mod file_system;
mod histories;
mod invariants;
mod lives;
mod network;
mod observer;
mod old_copies;
mod operator;
mod process;
mod properties;
mod reads;
mod regions;
mod repairs;
mod requests;
mod results;
mod scripts;
mod timing;
mod tls;
mod world;

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use histories::{play_operator_request, play_random_history};
use raftlookupd_test_kit::seeds::from_environment as seeds;

/// Plays a history with each seed. The first seed that fails is played again, with a trace.
fn check<T>(seeds: Range<u64>, history: impl Fn() -> T) {
    let passes = |seed| {
        context::reset(seed);
        catch_unwind(AssertUnwindSafe(|| drop(history()))).is_ok()
    };
    let (mut failed, mut simulated) = (Vec::new(), 0);
    for seed in seeds.clone() {
        if !passes(seed) {
            println!("seed {seed} has failed");
            failed.push(seed);
        }
        simulated += context::now();
    }
    println!(
        "seeds {seeds:?} have simulated {} s",
        simulated / context::SECOND
    );
    if let Some(&seed) = failed.first() {
        println!("the trace of seed {seed}:");
        tracing::subscriber::with_default(context::tracer(), || passes(seed));
        panic!("these seeds have failed: {failed:?}. Replay one with SIM_FIRST={seed} SIM_SEEDS=1");
    }
}

#[test]
fn all_properties_hold_in_random_histories() {
    check(seeds(1), play_random_history);
}

#[test]
#[ignore = "run by tests/run long"]
fn all_properties_hold_with_aimed_faults() {
    check(seeds(12), histories::play_aimed_history);
}

#[test]
#[ignore = "run by tests/run long"]
fn all_properties_hold_while_a_cluster_grows_and_shrinks() {
    check(seeds(6), histories::play_growth);
}

#[test]
#[ignore = "run by tests/run long"]
fn all_properties_hold_with_a_copy_from_before_a_change_of_machines() {
    check(seeds(6), histories::play_old_copy);
}

#[test]
#[ignore = "run by tests/run long"]
fn all_properties_hold_in_long_lives() {
    check(seeds(3), lives::play_long_life);
}

#[test]
#[ignore = "run by tests/run long"]
fn an_unforced_request_does_no_harm() {
    check(seeds(6), play_operator_request);
}

#[test]
#[ignore = "run by tests/run long"]
fn a_cluster_works_across_regions() {
    check(seeds(1), regions::play_in_regions);
}

#[test]
#[ignore = "run by tests/run long"]
fn a_cluster_works_with_any_accepted_timing() {
    check(seeds(4), timing::play_with_random_timing);
}

#[test]
#[ignore = "run by tests/run long"]
fn a_documented_repair_completes() {
    check(seeds(1), histories::play_repair);
}

#[test]
#[ignore = "run by tests/run long"]
fn a_seed_replays_exactly() {
    for seed in seeds(1) {
        let fingerprint = || {
            context::reset(seed);
            play_random_history().network.fingerprint()
        };
        if fingerprint() != fingerprint() {
            for attempt in 1..=2 {
                println!("trace {attempt} of seed {seed}:");
                tracing::subscriber::with_default(context::tracer(), fingerprint);
            }
            panic!("the members sent different bytes, or at different times, with seed {seed}");
        }
    }
}
