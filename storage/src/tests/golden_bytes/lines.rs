//! Compares lines of a table with the bytes of released versions. The crate `raft` uses this file as well.

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{decode, encode};

/// A value, its bytes in this version, and in released ones.
pub(crate) struct GoldenCase(pub(crate) String, pub(crate) Vec<u8>, pub(crate) &'static [u8]);

pub(crate) fn line<T: Serialize + Debug>(value: T, released: &'static [u8]) -> GoldenCase {
    GoldenCase(format!("{value:?}"), encode("a value", &value).unwrap(), released)
}

pub(crate) fn check(cases: &[GoldenCase]) {
    let changed = cases.iter().filter(|GoldenCase(_, now, released)| now != released);
    let changed = changed.map(|GoldenCase(value, now, released)| {
        let (now, released) = (now.escape_ascii(), released.escape_ascii());
        format!("{value}\n  is now  b\"{now}\"\n  and was b\"{released}\"\n")
    });
    let changed: String = changed.collect();
    assert!(changed.is_empty(), "released versions use other bytes:\n{changed}");
}

/// Also checks that each variant of the enum has a line.
pub(crate) fn check_all_variants<T: DeserializeOwned>(lines: &[GoldenCase]) {
    let next = encode("a variant", &lines.len()).unwrap();
    let error = decode::<T>("a variant", &next).err().unwrap().to_string();
    assert!(error.contains("variant index"), "variant {} needs a line: {error}", lines.len());
    check(lines);
}
