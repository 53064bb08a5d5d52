//! Lets a test run a sample of its seeds or variants in the first tier, and all of them in the second.
//!
//! The name of such a test ends with `_sampled`, by which `tests/run long` finds it, and runs it with `ALL_VARIANTS=1`.

/// Returns the number of seeds or rounds for this tier.
pub fn count<T>(sample: T, all: T) -> T {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    // With a single test thread, the name may be that of the main thread.
    assert!(
        test.ends_with("_sampled") || test == "main",
        "the second tier would not find {test}"
    );
    if std::env::var_os("ALL_VARIANTS").is_some_and(|value| value == "1") {
        all
    } else {
        sample
    }
}

/// Returns the variants at these positions in the first tier, and all variants in the second.
pub fn variants<T>(all: impl IntoIterator<Item = T>, positions: &[usize]) -> Vec<T> {
    let is_selected = |position| count(positions.contains(&position), true);
    let numbered = all.into_iter().enumerate();
    numbered
        .filter_map(|(position, variant)| is_selected(position).then_some(variant))
        .collect()
}
