//! Compares lines of a table with the bytes of released versions.

/// A value, its bytes in this version, and in released ones.
pub struct GoldenCase(pub String, pub Vec<u8>, pub &'static [u8]);

/// Panics with a list of all values whose bytes have changed.
pub fn check(cases: &[GoldenCase]) {
    let changed = cases
        .iter()
        .filter(|GoldenCase(_, now, released)| now != released);
    let changed = changed.map(|GoldenCase(value, now, released)| {
        let (now, released) = (now.escape_ascii(), released.escape_ascii());
        format!("{value}\n  is now  b\"{now}\"\n  and was b\"{released}\"\n")
    });
    let changed: String = changed.collect();
    assert!(
        changed.is_empty(),
        "released versions use other bytes:\n{changed}"
    );
}

/// Defines `line` and `check_all_variants` for an encoding. This is a macro because the functions that encode and decode
/// are generic, and so cannot be passed as values.
#[macro_export]
macro_rules! define_golden_helpers {
    ($encode:ident, $decode:ident) => {
        fn line<T>(value: T, released: &'static [u8]) -> $crate::golden::GoldenCase
        where
            T: serde::Serialize + std::fmt::Debug,
        {
            let bytes = $encode("a value", &value).unwrap();
            $crate::golden::GoldenCase(format!("{value:?}"), bytes, released)
        }

        /// Also checks that each variant of the enum has a line.
        fn check_all_variants<T: serde::de::DeserializeOwned>(
            lines: &[$crate::golden::GoldenCase],
        ) {
            let next = $encode("a variant", &lines.len()).unwrap();
            let error = $decode::<T>("a variant", &next).err().unwrap().to_string();
            assert!(
                error.contains("variant index"),
                "variant {} needs a line: {error}",
                lines.len()
            );
            $crate::golden::check(lines);
        }
    };
}
