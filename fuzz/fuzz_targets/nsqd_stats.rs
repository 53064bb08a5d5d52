#![no_main]

use std::alloc::System;

use cap::Cap;

#[global_allocator]
static ALLOCATOR: Cap<System> = Cap::new(System, usize::MAX);

/// A limit for the whole process would not notice that a small input takes a hundred times its size.
const MAX_BYTES_PER_INPUT_BYTE: usize = 20;
const MAX_FIXED_BYTES: usize = 8 << 10;

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let limit = ALLOCATOR.allocated() + MAX_FIXED_BYTES + MAX_BYTES_PER_INPUT_BYTE * input.len();
    ALLOCATOR.set_limit(limit).unwrap();
    raftlookupd::fuzzing::nsqd_stats(input);
    ALLOCATOR.set_limit(usize::MAX).unwrap();
});
