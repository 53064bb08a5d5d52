//! Encodes everything that is stored or sent, prefixed with a version byte. No other file uses bincode.
//!
//! A value with an unknown version is refused, never guessed at.

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::{Error, Result};

/// The version written by [`encode`].
pub(crate) const VERSION: u8 = 2;

/// The maximum memory that one encoded byte can expand to: a `u128` may be encoded in a single byte.
const MAX_MEMORY_PER_ENCODED_BYTE: usize = 16;

/// Values up to this length are *small*. All messages are, except for chunks of a very large topic.
const MAX_SMALL_VALUE_BYTES: usize = 4 << 20;

/// Values up to this length are *large*: topics with millions of channel claims. Nothing else is longer.
const MAX_LARGE_VALUE_BYTES: usize = 64 << 20;

/// The memory limits for decoding a value, by its encoded length. A length inside a value may be forged, and the memory
/// for a string is reserved before it is read. A valid value always fits.
const MAX_SMALL_DECODE_BYTES: usize = MAX_SMALL_VALUE_BYTES * MAX_MEMORY_PER_ENCODED_BYTE;
const MAX_LARGE_DECODE_BYTES: usize = MAX_LARGE_VALUE_BYTES * MAX_MEMORY_PER_ENCODED_BYTE;
const MAX_DECODE_BYTES: usize = MAX_LARGE_DECODE_BYTES.saturating_mul(64);

/// Most values are shorter than this.
const INITIAL_BUFFER_BYTES: usize = 128;

/// Encodes a value, with its version byte.
///
/// # Errors
/// [`Error::Encoding`] if the value cannot be represented.
pub fn encode<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>> {
    let mut bytes = Vec::with_capacity(INITIAL_BUFFER_BYTES);
    encode_into(&mut bytes, what, value)?;
    Ok(bytes)
}

/// Appends an encoded value to `bytes`.
///
/// # Errors
/// As [`encode`]. A partial value may have been appended.
pub fn encode_into<T: Serialize>(bytes: &mut Vec<u8>, what: &'static str, value: &T) -> Result<()> {
    bytes.push(VERSION);
    let config = bincode::config::standard();
    bincode::serde::encode_into_writer(value, Appender(bytes), config).map_err(|error| {
        Error::Encoding {
            what,
            reason: error.to_string(),
        }
    })
}

struct Appender<'a>(&'a mut Vec<u8>);

impl Writer for Appender<'_> {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> std::result::Result<(), EncodeError> {
        match bytes {
            // Most writes are tags and lengths, for which a call of `memcpy` would cost several times as much.
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }
}

/// Decodes a value written by [`encode`].
///
/// # Errors
/// [`Error::Encoding`] for an unknown version, a damaged value, or extra bytes.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T> {
    let invalid = |reason: String| Error::Encoding { what, reason };
    let Some((&version, body)) = bytes.split_first() else {
        return Err(invalid("it is empty".into()));
    };
    if version != VERSION {
        return Err(invalid(format!(
            "format version {version} is not supported, only {VERSION} is: another version of raftlookupd \
             wrote it"
        )));
    }
    let decoded = if body.len() <= MAX_SMALL_VALUE_BYTES {
        decode_with_limit::<MAX_SMALL_DECODE_BYTES, T>(body)
    } else if body.len() <= MAX_LARGE_VALUE_BYTES {
        decode_with_limit::<MAX_LARGE_DECODE_BYTES, T>(body)
    } else {
        decode_with_limit::<MAX_DECODE_BYTES, T>(body)
    };
    let (value, read) = decoded.map_err(|error| invalid(error.to_string()))?;
    if read != body.len() {
        return Err(invalid(format!("{} extra bytes follow", body.len() - read)));
    }
    Ok(value)
}

fn decode_with_limit<const MEMORY: usize, T: DeserializeOwned>(
    body: &[u8],
) -> std::result::Result<(T, usize), bincode::error::DecodeError> {
    let config = bincode::config::standard().with_limit::<MEMORY>();
    bincode::serde::decode_from_slice(body, config)
}

/// Decodes a frequent `String` by copying it from the input. bincode would first fill the string with zeros, which takes
/// the allocator's slow path.
pub(crate) fn copy_string<'de, D: Deserializer<'de>>(
    input: D,
) -> std::result::Result<String, D::Error> {
    <&str>::deserialize(input).map(String::from)
}

/// As [`copy_string`], for an optional string.
pub(crate) fn copy_optional_string<'de, D: Deserializer<'de>>(
    input: D,
) -> std::result::Result<Option<String>, D::Error> {
    Ok(Option::<&str>::deserialize(input)?.map(String::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip() {
        let value = (7u64, "orders".to_string(), Some(-1i64));
        let bytes = encode("a test value", &value).unwrap();
        assert_eq!(bytes[0], VERSION);
        assert_eq!(
            decode::<(u64, String, Option<i64>)>("a test value", &bytes).unwrap(),
            value
        );
    }

    #[test]
    fn copied_strings_are_decoded_like_other_strings() {
        #[derive(Deserialize)]
        struct Copied(
            #[serde(deserialize_with = "copy_string")] String,
            #[serde(deserialize_with = "copy_optional_string")] Option<String>,
        );
        for (body, is_valid) in [
            (&b"\x02\xc3\xa4\x01\x01b"[..], true),
            (b"\x00\x00", true),
            (b"\x01\xff\x00", false),
            (b"\x00\x01\x02b", false),
            (b"\xfd\0\0\0\0\0\0\0\x40", false),
        ] {
            let bytes = [&[VERSION], body].concat();
            let copied = decode("a test value", &bytes).map(|Copied(text, other)| (text, other));
            assert_eq!(copied.is_ok(), is_valid, "{body:?}");
            assert_eq!(copied.ok(), decode("a test value", &bytes).ok(), "{body:?}");
        }
    }

    #[test]
    fn damaged_values_are_refused() {
        let mut bytes = encode("a test value", &7u64).unwrap();
        for (damage, reason) in [
            (vec![], "it is empty"),
            (vec![9, 7], "format version 9"),
            (vec![VERSION], "UnexpectedEnd"),
        ] {
            let error = decode::<u64>("a test value", &damage).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
        bytes.push(0);
        let error = decode::<u64>("a test value", &bytes).unwrap_err();
        assert!(
            error.to_string().contains("1 extra bytes follow"),
            "{error}"
        );
    }

    #[test]
    fn the_memory_limit_admits_every_encoded_value() {
        // The numbers that take the most memory for their encoded length.
        for count in [MAX_SMALL_VALUE_BYTES - 5, MAX_SMALL_VALUE_BYTES + 1] {
            let numbers = vec![1u128; count];
            let bytes = encode("a test value", &numbers).unwrap();
            let decoded = decode::<Vec<u128>>("a test value", &bytes);
            assert!(decoded.unwrap() == numbers, "{count}");
        }
    }

    #[test]
    fn a_forged_length_does_not_reserve_memory() {
        // A Vec<u8> that claims 2^62 elements in ten bytes.
        let forged = [VERSION, 253, 0, 0, 0, 0, 0, 0, 0, 64];
        assert!(decode::<Vec<u8>>("a test value", &forged).is_err());
        assert!(decode::<Vec<String>>("a test value", &forged).is_err());
        // A String reserves its memory before it is read.
        assert!(decode::<String>("a test value", &forged).is_err());
    }
}
