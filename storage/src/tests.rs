//! Tests the encodings of the whole crate, and provides helpers that the unit tests share with other tests.

#[path = "../tests/support/copy.rs"]
pub(crate) mod copy;
#[rustfmt::skip] // one line for each value
mod golden_bytes;
#[path = "../../tests/support/skip.rs"]
pub(crate) mod skip;
