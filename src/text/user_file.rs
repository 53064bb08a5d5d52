//! Reads the files that users write: configuration, certificates, secrets, tokens and declared topics.
//!
//! A file above its limit is refused as a whole. Using only its beginning could change its meaning, and a wrong path,
//! such as that of a log or a device, could exhaust the memory.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

const MIB: u64 = 1024 * 1024;

/// The size limit of a file with settings or credentials. The largest in real use is a system's list of CAs, with about
/// 250 KiB.
const MAX_SETTINGS_MIB: u64 = 1;

/// Reads a file with settings or credentials.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    read_up_to(File::open(path)?, MAX_SETTINGS_MIB)
}

/// Reads all of the input, or fails if it is larger than the limit.
pub(crate) fn read_up_to(input: impl Read, max_mib: u64) -> io::Result<Vec<u8>> {
    let max_bytes = max_mib * MIB;
    let mut content = Vec::new();
    input.take(max_bytes + 1).read_to_end(&mut content)?;
    if content.len() as u64 > max_bytes {
        let reason = format!("it is larger than the limit of {max_mib} MiB");
        return Err(io::Error::new(ErrorKind::FileTooLarge, reason));
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_read_completely_or_refused() {
        let input = |bytes| io::repeat(b'x').take(bytes);
        assert_eq!(read_up_to(input(2 * MIB), 2).unwrap().len() as u64, 2 * MIB);
        let error = read_up_to(input(2 * MIB + 1), 2).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than the limit of 2 MiB");
    }

    #[test]
    fn an_endless_file_is_refused() {
        let error = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
    }
}
