//! Holds the virtual time and the random numbers of the simulation that runs on this thread. They are thread-local,
//! because members read them through plain function pointers.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::ops::RangeInclusive;
use std::panic;
use std::sync::Once;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::{Targets, dynamic_filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt;

/// Virtual milliseconds.
pub type Time = u64;

pub const SECOND: Time = 1_000;

/// Longer than any simulation.
pub const FOREVER: Time = 86_400 * SECOND;

/// The index of a machine. Each machine runs at most one member.
pub type HostId = usize;

thread_local! {
    static NOW: Cell<Time> = const { Cell::new(0) };
    static RANDOM: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(0));
    static RUNNING_HOST: Cell<Option<HostId>> = const { Cell::new(None) };
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

pub fn reset(seed: u64) {
    NOW.set(0);
    RANDOM.set(SmallRng::seed_from_u64(seed));
    RUNNING_HOST.set(None);
    HAS_PANICKED.set(false);
    // tokio catches the panics of tasks. It can end the runtime instead, but then aborts the process, without a trace.
    static INSTALL_HOOK: Once = Once::new();
    INSTALL_HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            HAS_PANICKED.set(true);
            print(info);
        }));
    });
}

/// Whether anything has panicked on this thread since the simulation began.
pub fn has_panicked() -> bool {
    HAS_PANICKED.get()
}

pub fn now() -> Time {
    NOW.get()
}

pub fn advance_one_millisecond() {
    NOW.set(now() + 1);
}

pub fn random() -> u128 {
    RANDOM.with_borrow_mut(|random| random.random())
}

pub fn between(range: RangeInclusive<u64>) -> u64 {
    RANDOM.with_borrow_mut(|random| random.random_range(range))
}

pub fn one_in(count: u64) -> bool {
    between(1..=count) == 1
}

pub fn choose<T: Copy>(items: &[T]) -> T {
    items[between(1..=items.len() as u64) as usize - 1]
}

pub fn shuffled<T>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut items: Vec<T> = items.into_iter().collect();
    items.sort_by_cached_key(|_| random());
    items
}

/// The name of the member on a host.
pub fn name(host: HostId) -> String {
    format!("m{host}")
}

/// Attributes the following log lines to a host or, with `None`, to the simulation itself.
pub fn set_running_host(host: Option<HostId>) {
    RUNNING_HOST.set(host);
}

/// The host whose member is running; `None` between two ticks.
pub fn running_host() -> Option<HostId> {
    RUNNING_HOST.get()
}

/// Prints the steps of the simulation and the logs of the members, each line with its virtual time and its source.
/// `SIM_LOG=debug` adds the members' debug lines.
pub fn tracer() -> impl Subscriber {
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |writer| {
        let source = RUNNING_HOST.get().map_or_else(|| "==".into(), name);
        write!(
            writer,
            "{:3}.{:03} {source}",
            now() / SECOND,
            now() % SECOND
        )
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_timer(prefix)
        .with_target(false)
        .with_test_writer();
    let level = std::env::var("SIM_LOG").map_or(Level::INFO, |level| level.parse().unwrap());
    let targets = Targets::new()
        .with_target("raftlookupd", level)
        .with_target(env!("CARGO_CRATE_NAME"), Level::INFO);
    // After a failure, the members only complain about being dropped.
    let until_failure = dynamic_filter_fn(|_, _| !std::thread::panicking());
    tracing_subscriber::registry()
        .with(lines)
        .with(targets)
        .with(until_failure)
}
