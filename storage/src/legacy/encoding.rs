//! Reads values in the encoding of data format 3.

use crate::encoding::VERSION;
use crate::error::{Error, Result};

/// Converts a value of encoding version 1 to the current one. Only the version byte differs.
///
/// # Errors
/// [`Error::Encoding`] for another version.
pub(super) fn from_version_1(what: &'static str, mut bytes: Vec<u8>) -> Result<Vec<u8>> {
    match bytes.first_mut() {
        Some(version @ 1) => *version = VERSION,
        _ => {
            let reason = "it does not have format version 1".into();
            return Err(Error::Encoding { what, reason });
        }
    }
    Ok(bytes)
}
