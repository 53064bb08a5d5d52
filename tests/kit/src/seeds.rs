//! Runs a check on its seeds, and writes them for cargo-fuzz.

use std::path::Path;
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
