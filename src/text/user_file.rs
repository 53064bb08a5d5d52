//! Reads the files that users write: configuration, certificates, secrets, tokens and declared topics.
//!
//! A file above its limit is refused as a whole. Using only its beginning could change its meaning, and a wrong path,
//! such as that of a log or a device, could exhaust the memory.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

const MIB: u64 = 1024 * 1024;

/// The size limit of a file with settings or credentials. The largest in real use is a system's list of CAs, with about
/// 250 KiB.
const MAX_SETTINGS_MIB: u64 = 1;

/// The contents of pipes and devices, at most one for each flag. A second read would find nothing, or would wait for a
/// writer for ever.
static READ_ONCE: Mutex<BTreeMap<PathBuf, Vec<u8>>> = Mutex::new(BTreeMap::new());

/// Either [`read`] or [`read_again`].
pub(crate) type Reader = fn(&Path) -> io::Result<Vec<u8>>;

/// Reads a file with settings or credentials. What is not a regular file keeps the content of its first read.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    if let Some(content) = READ_ONCE.lock().get(path) {
        return Ok(content.clone());
    }
    let file = File::open(path)?;
    let content = read_up_to(&file, MAX_SETTINGS_MIB)?;
    if !can_be_read_again(path, &file.metadata()?) {
        READ_ONCE.lock().insert(path.into(), content.clone());
    }
    Ok(content)
}

/// Like [`read`], for a file that this process or a running member has read before. Refuses a pipe whose content this process
/// does not have, because the pipe is empty by now, or opening it could block.
pub(crate) fn read_again(path: &Path) -> io::Result<Vec<u8>> {
    if !is_read_once(path) && !can_be_read_again(path, &path.metadata()?) {
        return Err(io::Error::other("it is not a regular file"));
    }
    read(path)
}

/// Tells the operator if a file that was read will not be reloaded.
pub(crate) fn log_if_read_once(flag: &str, path: &Path) {
    if is_read_once(path) {
        let file = path.display();
        tracing::info!(flag, %file, "this is not a regular file, so it will not be reloaded");
    }
}

/// Returns a file that another process could not read again, if this process has read one.
pub(crate) fn find_read_once() -> Option<PathBuf> {
    READ_ONCE.lock().keys().next().cloned()
}

/// `/dev/null` is the usual way to name no file. A link to it, such as `/dev/stdin`, may lead elsewhere in another process.
fn can_be_read_again(path: &Path, metadata: &Metadata) -> bool {
    metadata.is_file() || path == Path::new("/dev/null")
}

fn is_read_once(path: &Path) -> bool {
    READ_ONCE.lock().contains_key(path)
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

/// Turns the content of a file into text. It is UTF-8, unless a byte order mark says that it is UTF-16, which Windows
/// PowerShell writes. The mark is not part of the text, and so not of a cluster secret.
pub(crate) fn decode(content: &[u8]) -> Result<Cow<'_, str>, String> {
    decode_or_advise(content, "save the file as UTF-8")
}

/// Like [`decode`], for a secret or a token. No other encoding would make random bytes usable.
pub(crate) fn decode_secret(content: &[u8]) -> Result<Cow<'_, str>, String> {
    let advice = "it must be text, such as the output of `openssl rand -hex 32`, and not raw bytes";
    decode_or_advise(content, advice)
}

fn decode_or_advise<'a>(content: &'a [u8], advice: &str) -> Result<Cow<'a, str>, String> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(content);
    if is_malformed {
        let before = text.split(char::REPLACEMENT_CHARACTER).next();
        let line = before.unwrap_or_default().split('\n').count();
        let name = encoding.name();
        return Err(format!("line {line}: it is not valid {name}: {advice}"));
    }
    Ok(text)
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
    fn a_byte_order_mark_selects_the_encoding() {
        let text = "a = 'é😀'\r\n";
        let marked = format!("\u{feff}{text}");
        let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect();
        for content in [
            Vec::from(text),
            Vec::from(marked.as_str()),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ] {
            assert_eq!(decode(&content).unwrap(), text);
        }
        // A second mark is part of a cluster secret, whose key must not change.
        assert_eq!(
            decode(format!("\u{feff}{marked}").as_bytes()).unwrap(),
            marked
        );
    }

    #[test]
    fn undecodable_bytes_are_refused_with_their_line() {
        for (content, expected) in [
            (
                &b"a = 1\nb = 'caf\xe9'"[..],
                "line 2: it is not valid UTF-8",
            ),
            (b"\xff\xfea\0\n\0b", "line 2: it is not valid UTF-16LE"),
        ] {
            let error = decode(content).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn an_endless_file_is_refused() {
        let error = read(Path::new("/dev/zero")).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
    }
}
