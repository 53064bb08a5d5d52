//! Parses a line into a command, by nsqlookupd's rules, frames answers for the wire, and defines the errors, with exactly
//! nsqlookupd's texts. PURE.

use std::borrow::Cow;
use std::fmt;

/// A parsed line. Names are validated later, because a missing IDENTIFY must be reported first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    /// A heartbeat.
    Ping,
    /// The length and the body follow.
    Identify,
    /// REGISTER or UNREGISTER with the words after it.
    Registration(Verb, Vec<Vec<u8>>),
}

impl Command {
    /// Parses a line without its LF.
    ///
    /// White space at both ends is trimmed. Single spaces separate the words, so two spaces enclose
    /// an empty word.
    pub(crate) fn parse(line: &[u8]) -> Result<Command, ProtocolError> {
        let mut words = trim(line).split(|byte| *byte == b' ');
        let first = words.next().unwrap_or_default();
        let verb = match first {
            b"PING" => return Ok(Command::Ping),
            b"IDENTIFY" => return Ok(Command::Identify),
            b"REGISTER" => Verb::Register,
            b"UNREGISTER" => Verb::Unregister,
            _ => return Err(ProtocolError::InvalidCommand(first.to_vec())),
        };
        // Anything after topic and channel is ignored.
        let names = words.take(2).map(<[u8]>::to_vec).collect();
        Ok(Command::Registration(verb, names))
    }
}

/// Returns the topic and channel of a (UN)REGISTER. An empty channel counts as none.
pub(crate) fn topic_and_channel(
    verb: Verb,
    names: &[Vec<u8>],
) -> Result<(String, Option<String>), ProtocolError> {
    let Some(topic) = names.first() else {
        return Err(ProtocolError::MissingParams(verb));
    };
    let checked = |name: &Vec<u8>| {
        let text = is_valid_name(name).then(|| String::from_utf8(name.clone()).ok());
        text.flatten()
    };
    let valid_topic = checked(topic).ok_or_else(|| ProtocolError::BadTopic(verb, topic.clone()))?;
    let channel = match names.get(1).filter(|name| !name.is_empty()) {
        Some(name) => {
            let bad = || ProtocolError::BadChannel(verb, name.clone());
            Some(checked(name).ok_or_else(bad)?)
        }
        None => None,
    };
    Ok((valid_topic, channel))
}

/// Trims like Go's `strings.TrimSpace`: Unicode white space, or ASCII's if the line is not UTF-8.
fn trim(line: &[u8]) -> &[u8] {
    match std::str::from_utf8(line) {
        Ok(text) => text.trim().as_bytes(),
        Err(_) => line.trim_ascii(),
    }
}

/// The two commands that name a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// The nsqd has the topic or channel.
    Register,
    /// It no longer has it.
    Unregister,
}

impl fmt::Display for Verb {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Verb::Register => "REGISTER",
            Verb::Unregister => "UNREGISTER",
        })
    }
}

/// The answer to commands that succeed.
pub(crate) const OK: &[u8] = b"OK";

/// Appends an answer: its length in four bytes, big-endian, then its body.
pub(crate) fn frame(body: &[u8], out: &mut Vec<u8>) {
    // Cannot overflow: the longest answer echoes a line, whose length is limited.
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(body);
}

/// An error sent to a client. All except [`ProtocolError::Unavailable`] close the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProtocolError {
    /// The first four bytes are not `"  V1"`.
    BadMagic,
    /// Unknown command; the word as sent.
    InvalidCommand(Vec<u8>),
    /// (UN)REGISTER came before IDENTIFY.
    MustIdentify,
    /// A second IDENTIFY.
    IdentifyAgain,
    /// (UN)REGISTER without a topic.
    MissingParams(Verb),
    /// The topic's name is not valid; the name as sent.
    BadTopic(Verb, Vec<u8>),
    /// The channel's name is not valid; the name as sent.
    BadChannel(Verb, Vec<u8>),
    /// The connection ended within the length of the IDENTIFY body.
    BodySizeCut,
    /// The announced length is negative or exceeds the limit. nsqlookupd panics, or allocates the
    /// memory.
    BodySizeInvalid,
    /// The connection ended within the IDENTIFY body.
    BodyCut,
    /// The IDENTIFY body is not the expected JSON.
    BodyNotJson,
    /// A required field is missing, empty or 0.
    BodyIncomplete,
    /// The nsqd may not announce this broadcast address.
    AddressNotAllowed,
    /// The line exceeds the limit. nsqlookupd buffers it without a limit.
    LineTooLong,
    /// The member is starting, or its cluster has no quorum. If the connection stays open, the
    /// command takes effect later.
    Unavailable,
}

/// How much of a name or word an error repeats.
const REPEATED: usize = 1024;

fn shortened(sent: &[u8]) -> Cow<'_, [u8]> {
    match sent.split_at_checked(REPEATED) {
        Some((begin, [_, ..])) => [begin, b"..."].concat().into(),
        _ => sent.into(),
    }
}

impl ProtocolError {
    /// The body of the answer.
    pub(crate) fn text(&self) -> Vec<u8> {
        let quoted = |before: String, name: &[u8]| {
            [
                before.as_bytes(),
                b" name '",
                &*shortened(name),
                b"' is not valid",
            ]
            .concat()
        };
        match self {
            ProtocolError::BadMagic => b"E_BAD_PROTOCOL".to_vec(),
            ProtocolError::InvalidCommand(word) => {
                [b"E_INVALID invalid command ", &*shortened(word)].concat()
            }
            ProtocolError::MustIdentify => b"E_INVALID client must IDENTIFY".to_vec(),
            ProtocolError::IdentifyAgain => b"E_INVALID cannot IDENTIFY again".to_vec(),
            ProtocolError::MissingParams(verb) => {
                format!("E_INVALID {verb} insufficient number of params").into_bytes()
            }
            ProtocolError::BadTopic(verb, name) => {
                quoted(format!("E_BAD_TOPIC {verb} topic"), name)
            }
            ProtocolError::BadChannel(verb, name) => {
                quoted(format!("E_BAD_CHANNEL {verb} channel"), name)
            }
            ProtocolError::BodySizeCut => b"E_BAD_BODY IDENTIFY failed to read body size".to_vec(),
            ProtocolError::BodySizeInvalid => b"E_BAD_BODY IDENTIFY invalid body size".to_vec(),
            ProtocolError::BodyCut => b"E_BAD_BODY IDENTIFY failed to read body".to_vec(),
            ProtocolError::BodyNotJson => {
                b"E_BAD_BODY IDENTIFY failed to decode JSON body".to_vec()
            }
            ProtocolError::BodyIncomplete => b"E_BAD_BODY IDENTIFY missing fields".to_vec(),
            ProtocolError::AddressNotAllowed => {
                b"E_INVALID IDENTIFY broadcast address is not allowed from here".to_vec()
            }
            ProtocolError::LineTooLong => b"E_INVALID line too long".to_vec(),
            ProtocolError::Unavailable => b"E_UNAVAILABLE no quorum, will be retried".to_vec(),
        }
    }
}

/// Limit of a name's length in bytes, including `#ephemeral`.
const LONGEST: usize = 64;

/// nsqlookupd's rule: 1 to 64 characters of `.a-zA-Z0-9_-`, optionally ending in `#ephemeral`.
pub(crate) fn is_valid_name(name: &[u8]) -> bool {
    let base = name.strip_suffix(b"#ephemeral").unwrap_or(name);
    name.len() <= LONGEST
        && !base.is_empty()
        && base
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration(verb: Verb, names: &[&str]) -> Result<Command, ProtocolError> {
        let names = names.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(Command::Registration(verb, names))
    }

    #[test]
    fn lines_become_commands() {
        let invalid = |word: &str| Err(ProtocolError::InvalidCommand(word.into()));
        for (line, expected) in [
            ("PING", Ok(Command::Ping)),
            ("PING surplus", Ok(Command::Ping)),
            ("\t PING \r", Ok(Command::Ping)),
            ("\u{a0}PING\u{2003}", Ok(Command::Ping)),
            ("IDENTIFY", Ok(Command::Identify)),
            ("REGISTER t", registration(Verb::Register, &["t"])),
            (
                "REGISTER t c surplus",
                registration(Verb::Register, &["t", "c"]),
            ),
            ("REGISTER  t", registration(Verb::Register, &["", "t"])),
            ("REGISTER t  c", registration(Verb::Register, &["t", ""])),
            ("REGISTER t\tc", registration(Verb::Register, &["t\tc"])),
            ("UNREGISTER", registration(Verb::Unregister, &[])),
            ("", invalid("")),
            ("ping", invalid("ping")),
            ("PING\tx", invalid("PING\tx")),
        ] {
            assert_eq!(Command::parse(line.as_bytes()), expected, "{line:?}");
        }
    }

    #[test]
    fn long_input_is_not_repeated_whole() {
        let text = |length| ProtocolError::InvalidCommand(vec![b'x'; length]).text();
        assert_eq!(text(REPEATED).len(), text(0).len() + REPEATED);
        assert_eq!(text(16_000).len(), text(0).len() + REPEATED + 3);
        assert!(text(16_000).ends_with(b"xxx..."));
    }

    #[test]
    fn names_are_checked_topic_first() {
        let check = |names: &[&str]| {
            let names: Vec<Vec<u8>> = names.iter().map(|name| name.as_bytes().to_vec()).collect();
            topic_and_channel(Verb::Register, &names)
        };
        assert_eq!(check(&["t"]), Ok(("t".into(), None)));
        assert_eq!(check(&["t", ""]), Ok(("t".into(), None)));
        assert_eq!(check(&["t", "c"]), Ok(("t".into(), Some("c".into()))));
        for (names, text) in [
            (&[][..], "E_INVALID REGISTER insufficient number of params"),
            (
                &["", "c"],
                "E_BAD_TOPIC REGISTER topic name '' is not valid",
            ),
            (
                &["a*", "b*"],
                "E_BAD_TOPIC REGISTER topic name 'a*' is not valid",
            ),
            (
                &["a", "b*"],
                "E_BAD_CHANNEL REGISTER channel name 'b*' is not valid",
            ),
        ] {
            let error = check(names).unwrap_err();
            assert_eq!(String::from_utf8(error.text()).unwrap(), text);
        }
    }

    #[test]
    fn follows_upstreams_rule() {
        let longest = "a".repeat(64);
        let longest_ephemeral = "a".repeat(54) + "#ephemeral";
        for name in [
            "a",
            ".",
            "-",
            "_",
            "A.b-c_9",
            "t#ephemeral",
            &longest,
            &longest_ephemeral,
        ] {
            assert!(is_valid_name(name.as_bytes()), "{name}");
        }
        let too_long = "a".repeat(65);
        let too_long_ephemeral = "a".repeat(55) + "#ephemeral";
        for name in [
            "",
            "*",
            "a b",
            "a*",
            "a#",
            "#ephemeral",
            "a#ephemeral#ephemeral",
            "a#Ephemeral",
            "ä",
            "a\n",
            &too_long,
            &too_long_ephemeral,
        ] {
            assert!(!is_valid_name(name.as_bytes()), "{name}");
        }
    }
}
