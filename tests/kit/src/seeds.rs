//! Chooses the seeds of simulations, and runs those of fuzz targets.

use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{env, fs};

/// Runs the check of a fuzz target on each seed. Also writes the seeds if `FUZZ_CORPUS` names a directory.
pub fn run(target: &str, check: fn(&[u8]), seeds: &[Vec<u8>]) {
    for (number, seed) in seeds.iter().enumerate() {
        check(seed);
        if let Some(corpora) = env::var_os("FUZZ_CORPUS") {
            let corpus = Path::new(&corpora).join(target);
            fs::create_dir_all(&corpus).unwrap();
            fs::write(corpus.join(format!("seed-{number}")), seed).unwrap();
        }
    }
}

/// The seeds of a simulation: `SIM_SEED` alone, or else `SIM_SEEDS` of them from `SIM_FIRST` on.
pub fn from_environment(default_count: u64) -> Range<u64> {
    let number = |name| env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    if let Some(seed) = number("SIM_SEED") {
        return seed..seed + 1;
    }
    let first = number("SIM_FIRST").unwrap_or(0);
    first..first + number("SIM_SEEDS").unwrap_or(default_count)
}

/// Runs a test for each seed, on several threads. That is for tests which mostly wait for real timeouts.
pub fn run_in_parallel(seeds: Range<u64>, threads: usize, test: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(seeds.start);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let claimed = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
                claimed
                    .take_while(|seed| seeds.contains(seed))
                    .for_each(&test);
            });
        }
    });
}
