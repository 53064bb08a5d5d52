//! Parses the body of an IDENTIFY as Go's JSON decoder does. PURE.

use std::borrow::Cow;

use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};
use serde::Deserialize;
use serde::de::{IgnoredAny, MapAccess};

use crate::nsqd::protocol::ProtocolError;

/// Limit of all strings together, in bytes, since they are replicated and stored with every
/// attachment. Unknown fields do not count.
pub(crate) const MAX_TOTAL_STRING_BYTES: usize = 16 * 1024;

/// Parses an IDENTIFY body.
///
/// As in nsqlookupd, unknown keys are ignored, keys are case-insensitive, the last of duplicate
/// keys counts, `null` equals absent, and invalid UTF-8 or UTF-16 is replaced.
pub(crate) fn parse(body: &[u8]) -> Result<(ProducerId, PeerInfo), ProtocolError> {
    let text = String::from_utf8_lossy(body);
    let not_json = |_| ProtocolError::BodyNotJson;
    let body: Option<IdentifyBody> =
        serde_json::from_str(&replace_lone_surrogates(&text)).map_err(not_json)?;
    let fields = body.unwrap_or_default();
    let complete = !fields.broadcast_address.is_empty()
        && fields.tcp_port != 0
        && fields.http_port != 0
        && !fields.version.is_empty();
    if !complete {
        return Err(ProtocolError::MissingFields);
    }
    let texts = [
        &fields.broadcast_address,
        &fields.hostname,
        &fields.version,
        &fields.topology_zone,
        &fields.topology_region,
    ];
    if texts.into_iter().map(String::len).sum::<usize>() > MAX_TOTAL_STRING_BYTES {
        return Err(ProtocolError::BodySizeInvalid);
    }
    let id = ProducerId {
        broadcast_address: fields.broadcast_address,
        tcp_port: fields.tcp_port,
    };
    let info = PeerInfo {
        hostname: fields.hostname,
        http_port: fields.http_port,
        version: fields.version,
        topology_zone: fields.topology_zone,
        topology_region: fields.topology_region,
    };
    Ok((id, info))
}

#[derive(Default)]
struct IdentifyBody {
    broadcast_address: String,
    tcp_port: i64,
    http_port: i64,
    version: String,
    hostname: String,
    topology_zone: String,
    topology_region: String,
}

/// Reads the object key by key. serde's derived code would reject duplicate keys, and would match keys
/// case-sensitively.
impl<'de> Deserialize<'de> for IdentifyBody {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(IdentifyBodyVisitor)
    }
}

struct IdentifyBodyVisitor;

impl<'de> serde::de::Visitor<'de> for IdentifyBodyVisitor {
    type Value = IdentifyBody;

    fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<IdentifyBody, A::Error> {
        let mut fields = IdentifyBody::default();
        // Type-checked, although the socket's address replaces it.
        let mut remote_address = String::new();
        while let Some(key) = map.next_key::<String>()? {
            match key.to_lowercase().as_str() {
                "broadcast_address" => read_field(&mut map, &mut fields.broadcast_address)?,
                "hostname" => read_field(&mut map, &mut fields.hostname)?,
                "version" => read_field(&mut map, &mut fields.version)?,
                "topology_zone" => read_field(&mut map, &mut fields.topology_zone)?,
                "topology_region" => read_field(&mut map, &mut fields.topology_region)?,
                "remote_address" => read_field(&mut map, &mut remote_address)?,
                "tcp_port" => read_field(&mut map, &mut fields.tcp_port)?,
                "http_port" => read_field(&mut map, &mut fields.http_port)?,
                _ => drop(map.next_value::<IgnoredAny>()?),
            }
        }
        Ok(fields)
    }
}

/// Reads the next value into the field, unless the value is `null`.
fn read_field<'de, A: MapAccess<'de>, T: Deserialize<'de>>(
    map: &mut A,
    field: &mut T,
) -> Result<(), A::Error> {
    if let Some(value) = map.next_value()? {
        *field = value;
    }
    Ok(())
}

/// Replaces unpaired surrogates in JSON with U+FFFD.
fn replace_lone_surrogates(json: &str) -> Cow<'_, str> {
    let mut replaced = String::new();
    let mut copied = 0;
    let mut at = 0;
    while let Some(found) = json[at..].find('\\') {
        at += found;
        let next = json.get(at + 6..).and_then(parse_unicode_escape);
        let length = match (parse_unicode_escape(&json[at..]), next) {
            (Some(0xd800..0xdc00), Some(0xdc00..0xe000)) => 12,
            (Some(0xd800..0xe000), _) => {
                replaced.push_str(&json[copied..at]);
                replaced.push_str("\\ufffd");
                copied = at + 6;
                6
            }
            // The backslash and the character after it.
            _ => 1 + json[at + 1..].chars().next().map_or(0, char::len_utf8),
        };
        at += length;
    }
    if copied == 0 {
        return json.into();
    }
    replaced.push_str(&json[copied..]);
    replaced.into()
}

/// Parses the UTF-16 code unit at the start of the text, written as `\u` and four digits.
fn parse_unicode_escape(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("\\u")?.get(..4)?;
    let all_digits = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    all_digits.then(|| u16::from_str_radix(digits, 16).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID_BODY: &str =
        r#"{"broadcast_address":"h1","tcp_port":4150,"http_port":4151,"version":"1.3.0"}"#;

    #[test]
    fn parses_the_body_that_nsqd_sends() {
        let body = r#"{"broadcast_address":"h1","hostname":"box","http_port":-1,"tcp_port":4150,
            "version":"1.3.0","topology_zone":"z","topology_region":"r","unknown":[{}]}"#;
        let (id, info) = parse(body.as_bytes()).unwrap();
        assert_eq!((id.broadcast_address.as_str(), id.tcp_port), ("h1", 4150));
        assert_eq!((info.hostname.as_str(), info.http_port), ("box", -1));
        assert_eq!(
            (info.topology_zone.as_str(), info.topology_region.as_str()),
            ("z", "r")
        );
    }

    #[test]
    fn matches_the_quirks_of_the_go_decoder() {
        let same = [
            r#"{"broadcast_address":"x","BROADCAST_ADDRESS":"h1","tcp_port":4150,"http_port":4151,"version":"1.3.0"}"#,
            r#"{"tcp_port":7,"broadcast_address":"h1","tcp_port":null,"tcp_port":4150,"http_port":4151,"version":"1.3.0"}"#,
        ];
        for body in same {
            assert_eq!(
                parse(body.as_bytes()),
                parse(VALID_BODY.as_bytes()),
                "{body}"
            );
        }
        let broken =
            b"{\"broadcast_address\":\"h\xff\",\"tcp_port\":1,\"http_port\":1,\"version\":\"v\"}";
        assert_eq!(parse(broken).unwrap().0.broadcast_address, "h\u{fffd}");
        let half = VALID_BODY.replace("h1", "\\ud800h\\udc00\\ud83d\\ude00");
        let (id, _) = parse(half.as_bytes()).unwrap();
        assert_eq!(id.broadcast_address, "\u{fffd}h\u{fffd}\u{1f600}");
        let backslash = VALID_BODY.replace("h1", "\\\\ud800");
        let (id, _) = parse(backslash.as_bytes()).unwrap();
        assert_eq!(id.broadcast_address, "\\ud800");
        let unknown = VALID_BODY.replace('}', ",\"\\ud800\":\"\\ud800\"}");
        assert_eq!(parse(unknown.as_bytes()), parse(VALID_BODY.as_bytes()));
    }

    #[test]
    fn rejects_strings_over_the_limit() {
        let body_with = |field: &str| {
            let long = format!(",\"{field}\":\"{}\"}}", "x".repeat(MAX_TOTAL_STRING_BYTES));
            parse(VALID_BODY.replace('}', &long).as_bytes())
        };
        assert_eq!(body_with("hostname"), Err(ProtocolError::BodySizeInvalid));
        assert!(body_with("unknown").is_ok());
    }

    #[test]
    fn rejects_truncated_and_invalid_escapes() {
        for value in [r#"\u12""#, r"\", r#"\u€€€€""#, r#"\€€€€""#] {
            let body = VALID_BODY.replace('}', &format!(",\"hostname\":\"{value}}}"));
            assert_eq!(parse(body.as_bytes()), Err(ProtocolError::BodyNotJson));
        }
    }
}
