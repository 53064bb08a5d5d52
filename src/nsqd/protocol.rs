//! Decodes nsqd's V1 protocol for one connection, with nsqlookupd's rules and error messages: bytes in, actions out.
//! PURE.
//!
//! The caller passes received bytes to [`Decoder::receive`] and takes actions from [`Decoder::next_action`] until there
//! are none. [`Action::Fail`] and [`Action::Close`] are final: commands pipelined after an error are not run.
//! `identify` parses the body of an IDENTIFY.

pub(crate) mod identify;

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};

/// The first bytes of every connection.
pub(crate) const MAGIC: &[u8; 4] = b"  V1";

/// A command with two names of 64 bytes needs 150 bytes.
pub(crate) const MAX_LINE_BYTES: usize = 16 * 1024;

/// Limit of an IDENTIFY body; nsqd's has a few hundred bytes. Untrusted clients can send incomplete bodies on 16,384
/// connections, and all of them must fit into memory.
pub(crate) const MAX_BODY_BYTES: usize = 32 * 1024;

/// The capacity to which the input buffer shrinks between commands.
const RETAINED_BUFFER_BYTES: usize = 4 * 1024;

/// What the caller must do about a command.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Record that the nsqd is alive, and respond with `OK`.
    Ping,
    /// Open a session for the nsqd, then respond with this member's identity.
    Identify(ProducerId, PeerInfo),
    /// Register the topic or channel, then respond.
    Register(String, Option<String>),
    /// Unregister the topic or channel, then respond.
    Unregister(String, Option<String>),
    /// Respond with the error, then close.
    Fail(ProtocolError),
    /// Close without a response.
    Close,
}

/// What the decoder expects next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum DecoderState {
    #[default]
    Magic,
    Line,
    BodySize,
    Body(usize),
    Closed,
}

/// The protocol state of one connection, from its first byte. The owner's session for the same connection starts later,
/// with IDENTIFY.
#[derive(Debug, Default)]
pub struct Decoder {
    state: DecoderState,
    is_identified: bool,
    has_completed_command: bool,
    is_eof: bool,
    input: Vec<u8>,
    /// The number of bytes of `input` that have been consumed.
    consumed: usize,
    /// The number of bytes of `input` known to hold no LF.
    searched: usize,
}

impl Decoder {
    /// The state before the first byte.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether the client is unidentified and has an incomplete command, or has not sent its first.
    pub(crate) fn is_awaiting_command(&self) -> bool {
        let has_begun = self.state != DecoderState::Line || self.has_buffered_input();
        !self.is_identified && (has_begun || !self.has_completed_command)
    }

    /// Whether bytes of another command have been received.
    pub(crate) fn has_buffered_input(&self) -> bool {
        self.consumed < self.input.len()
    }

    /// Adds received bytes. Memory is bounded if the caller takes all actions before it reads more.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Records that the client has closed its side of the connection.
    pub(crate) fn end_of_input(&mut self) {
        self.is_eof = true;
    }

    /// The next action; `None` until more is received.
    pub fn next_action(&mut self) -> Option<Action> {
        loop {
            let action = match self.state {
                DecoderState::Magic => self.decode_magic(),
                DecoderState::Line => self.decode_line(),
                DecoderState::BodySize => self.decode_body_size(),
                DecoderState::Body(size) => self.decode_body(size),
                DecoderState::Closed => return None,
            };
            match action {
                DecodeStep::NeedInput if self.is_eof => return self.handle_eof(),
                DecodeStep::NeedInput => {
                    self.discard_consumed();
                    return None;
                }
                DecodeStep::Continue => {}
                DecodeStep::Emit(action) => {
                    self.has_completed_command = true;
                    if matches!(action, Action::Fail(_) | Action::Close) {
                        self.state = DecoderState::Closed;
                    }
                    return Some(action);
                }
            }
        }
    }

    /// Frees the memory of a long IDENTIFY or line as soon as it is read: the client may stay silent
    /// from now on.
    fn discard_consumed(&mut self) {
        self.input.drain(..self.consumed);
        self.searched -= self.consumed;
        self.consumed = 0;
        if self.input.len() <= RETAINED_BUFFER_BYTES {
            self.input.shrink_to(RETAINED_BUFFER_BYTES);
        }
    }

    /// The first bytes, which show the client's protocol.
    pub(crate) fn first_bytes(&self) -> &[u8] {
        &self.input[..self.input.len().min(MAGIC.len())]
    }

    fn decode_magic(&mut self) -> DecodeStep {
        match self.take(MAGIC.len()) {
            None => DecodeStep::NeedInput,
            Some(magic) if magic == MAGIC => {
                self.state = DecoderState::Line;
                DecodeStep::Continue
            }
            Some(_) => DecodeStep::fail(ProtocolError::BadMagic),
        }
    }

    fn decode_line(&mut self) -> DecodeStep {
        let end = self.input[self.searched..]
            .iter()
            .position(|byte| *byte == b'\n');
        let length = end.map_or(self.input.len(), |end| self.searched + end) - self.consumed;
        if length > MAX_LINE_BYTES {
            return DecodeStep::fail(ProtocolError::LineTooLong);
        }
        if end.is_none() {
            self.searched = self.input.len();
            return DecodeStep::NeedInput;
        }
        let line = self.consumed..self.consumed + length;
        self.consumed += length + 1;
        self.searched = self.consumed;
        self.decode_command(line)
    }

    /// Decodes a line of the input without its LF. Single spaces separate the words, so two spaces enclose an empty word.
    fn decode_command(&mut self, line: Range<usize>) -> DecodeStep {
        let mut words = trim(&self.input[line]).split(|byte| *byte == b' ');
        let verb = match words.next().unwrap_or_default() {
            b"PING" => return DecodeStep::Emit(Action::Ping),
            b"IDENTIFY" if self.is_identified => {
                return DecodeStep::fail(ProtocolError::IdentifyAgain);
            }
            b"IDENTIFY" => {
                self.state = DecoderState::BodySize;
                return DecodeStep::Continue;
            }
            b"REGISTER" => RegistrationVerb::Register,
            b"UNREGISTER" => RegistrationVerb::Unregister,
            other => return DecodeStep::fail(ProtocolError::InvalidCommand(other.to_vec())),
        };
        // nsqlookupd reports a missing IDENTIFY before it looks at the names.
        if !self.is_identified {
            return DecodeStep::fail(ProtocolError::MustIdentify);
        }
        DecodeStep::Emit(parse_registration(verb, words).unwrap_or_else(Action::Fail))
    }

    fn decode_body_size(&mut self) -> DecodeStep {
        let Some(size) = self.take(4).and_then(|size| <[u8; 4]>::try_from(size).ok()) else {
            return DecodeStep::NeedInput;
        };
        match usize::try_from(i32::from_be_bytes(size)) {
            Ok(size) if size <= MAX_BODY_BYTES => {
                self.state = DecoderState::Body(size);
                DecodeStep::Continue
            }
            _ => DecodeStep::fail(ProtocolError::BodySizeInvalid),
        }
    }

    fn decode_body(&mut self, size: usize) -> DecodeStep {
        let Some(body) = self.take(size) else {
            return DecodeStep::NeedInput;
        };
        match identify::parse(&body) {
            Ok((producer, info)) => {
                self.state = DecoderState::Line;
                self.is_identified = true;
                DecodeStep::Emit(Action::Identify(producer, info))
            }
            Err(error) => DecodeStep::fail(error),
        }
    }

    fn handle_eof(&mut self) -> Option<Action> {
        let action = match self.state {
            DecoderState::BodySize => Action::Fail(ProtocolError::BodySizeTruncated),
            DecoderState::Body(_) => Action::Fail(ProtocolError::BodyTruncated),
            DecoderState::Magic | DecoderState::Line | DecoderState::Closed => Action::Close,
        };
        self.state = DecoderState::Closed;
        Some(action)
    }

    fn take(&mut self, count: usize) -> Option<Vec<u8>> {
        let taken = self
            .input
            .get(self.consumed..self.consumed + count)?
            .to_vec();
        self.consumed += count;
        self.searched = self.consumed;
        Some(taken)
    }
}

enum DecodeStep {
    NeedInput,
    Continue,
    Emit(Action),
}

impl DecodeStep {
    fn fail(error: ProtocolError) -> DecodeStep {
        DecodeStep::Emit(Action::Fail(error))
    }
}

/// Parses the words after a (UN)REGISTER. An empty channel counts as none, and further words are ignored.
fn parse_registration<'a>(
    verb: RegistrationVerb,
    mut words: impl Iterator<Item = &'a [u8]>,
) -> Result<Action, ProtocolError> {
    let topic = words.next().ok_or(ProtocolError::MissingParams(verb))?;
    if !is_valid_name(topic) {
        return Err(ProtocolError::BadTopic(verb, topic.to_vec()));
    }
    let channel = words.next().filter(|name| !name.is_empty());
    if let Some(name) = channel.filter(|name| !is_valid_name(name)) {
        return Err(ProtocolError::BadChannel(verb, name.to_vec()));
    }
    // Valid names are ASCII.
    let text = |name| str::from_utf8(name).unwrap_or_default().to_owned();
    Ok(match verb {
        RegistrationVerb::Register => Action::Register(text(topic), channel.map(text)),
        RegistrationVerb::Unregister => Action::Unregister(text(topic), channel.map(text)),
    })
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
pub enum RegistrationVerb {
    /// The nsqd has the topic or channel.
    Register,
    /// It no longer has it.
    Unregister,
}

impl fmt::Display for RegistrationVerb {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            RegistrationVerb::Register => "REGISTER",
            RegistrationVerb::Unregister => "UNREGISTER",
        })
    }
}

/// The response to a successful command.
pub(crate) const OK: &[u8] = b"OK";

/// Appends a response: its length in four bytes, big-endian, then its body.
pub(crate) fn write_frame(body: &[u8], out: &mut Vec<u8>) {
    // Cannot overflow: the longest response echoes a line, whose length is limited.
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX);
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(body);
}

/// An error sent to a client. All except those with `E_UNAVAILABLE` close the connection.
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
    MissingParams(RegistrationVerb),
    /// The topic's name is not valid; the name as sent.
    BadTopic(RegistrationVerb, Vec<u8>),
    /// The channel's name is not valid; the name as sent.
    BadChannel(RegistrationVerb, Vec<u8>),
    /// The connection ended within the length of the IDENTIFY body.
    BodySizeTruncated,
    /// The announced length is negative or exceeds the limit. nsqlookupd panics, or allocates the
    /// memory.
    BodySizeInvalid,
    /// The connection ended within the IDENTIFY body.
    BodyTruncated,
    /// The IDENTIFY body is not the expected JSON.
    BodyNotJson,
    /// A required field is missing, empty or 0.
    MissingFields,
    /// The nsqd may not announce this broadcast address.
    AddressNotAllowed,
    /// The line exceeds the limit. nsqlookupd buffers it without a limit.
    LineTooLong,
    /// The member is starting, or its cluster has no quorum. If the connection stays open, the
    /// command takes effect later.
    Unavailable,
    /// The REGISTER of a starting nsqd was answered before its commit, although nothing is wrong.
    Deferred,
    /// The topic is registered once it has its channels on the nsqd.
    Withheld,
}

/// How much of an invalid name or command an error message echoes.
const MAX_ECHOED_BYTES: usize = 1024;

fn truncate_echo(input: &[u8]) -> Cow<'_, [u8]> {
    match input.split_at_checked(MAX_ECHOED_BYTES) {
        Some((begin, [_, ..])) => [begin, b"..."].concat().into(),
        _ => input.into(),
    }
}

impl ProtocolError {
    /// The body of the response.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let quoted = |before: String, name: &[u8]| {
            [
                before.as_bytes(),
                b" name '",
                &*truncate_echo(name),
                b"' is not valid",
            ]
            .concat()
        };
        match self {
            ProtocolError::BadMagic => b"E_BAD_PROTOCOL".to_vec(),
            ProtocolError::InvalidCommand(word) => {
                [b"E_INVALID invalid command ", &*truncate_echo(word)].concat()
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
            ProtocolError::BodySizeTruncated => {
                b"E_BAD_BODY IDENTIFY failed to read body size".to_vec()
            }
            ProtocolError::BodySizeInvalid => b"E_BAD_BODY IDENTIFY invalid body size".to_vec(),
            ProtocolError::BodyTruncated => b"E_BAD_BODY IDENTIFY failed to read body".to_vec(),
            ProtocolError::BodyNotJson => {
                b"E_BAD_BODY IDENTIFY failed to decode JSON body".to_vec()
            }
            ProtocolError::MissingFields => b"E_BAD_BODY IDENTIFY missing fields".to_vec(),
            ProtocolError::AddressNotAllowed => {
                b"E_INVALID IDENTIFY broadcast address is not allowed from here".to_vec()
            }
            ProtocolError::LineTooLong => b"E_INVALID line too long".to_vec(),
            ProtocolError::Unavailable => b"E_UNAVAILABLE no quorum, will be retried".to_vec(),
            ProtocolError::Deferred => {
                b"E_UNAVAILABLE nsqd is starting, will be committed in the background".to_vec()
            }
            ProtocolError::Withheld => {
                b"E_UNAVAILABLE topic has no channels yet, will be committed in the background"
                    .to_vec()
            }
        }
    }
}

/// Limit of a name's length in bytes, including `#ephemeral`.
const MAX_NAME_LEN: usize = 64;

/// nsqlookupd's rule: 1 to 64 characters of `.a-zA-Z0-9_-`, optionally ending in `#ephemeral`.
pub(crate) fn is_valid_name(name: &[u8]) -> bool {
    let base = name.strip_suffix(b"#ephemeral").unwrap_or(name);
    name.len() <= MAX_NAME_LEN
        && !base.is_empty()
        && base
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unidentified_client_is_awaited_until_its_command_is_complete() {
        let mut decoder = Decoder::new();
        for (bytes, is_awaiting) in [
            (&b""[..], true),
            (b"  V", true),
            (b"1", true),
            (b"PI", true),
            (b"NG\n", false),
            (b"IDENTIFY\n", true),
            (b"\0\0\0\x48{\"broadcast_address\":\"h\",", true),
            (
                b"\"tcp_port\":1,\"http_port\":2,\"version\":\"1\",\"x\":1}",
                false,
            ),
            (b"REGISTER t", false),
        ] {
            decoder.receive(bytes);
            while decoder.next_action().is_some() {}
            assert_eq!(
                decoder.is_awaiting_command(),
                is_awaiting,
                "{}",
                bytes.escape_ascii()
            );
        }
    }

    const BODY: &str =
        r#"{"broadcast_address":"h1","tcp_port":4150,"http_port":4151,"version":"v"}"#;

    fn identify(body: &str) -> Vec<u8> {
        let length = u32::try_from(body.len()).unwrap().to_be_bytes();
        [b"IDENTIFY\n".as_slice(), &length, body.as_bytes()].concat()
    }

    /// Feeds the input in chunks of the given size, and returns a short description of each action.
    fn decode_in_chunks(bytes: &[u8], piece: usize) -> Vec<String> {
        let mut decoder = Decoder::new();
        let mut actions = Vec::new();
        let mut take = |decoder: &mut Decoder| {
            while let Some(action) = decoder.next_action() {
                actions.push(match action {
                    Action::Ping => "ping".into(),
                    Action::Identify(id, _) => format!("identify {}", id.broadcast_address),
                    Action::Register(topic, channel) => format!("register {topic} {channel:?}"),
                    Action::Unregister(topic, channel) => format!("unregister {topic} {channel:?}"),
                    Action::Fail(error) => String::from_utf8(error.to_bytes()).unwrap(),
                    Action::Close => "close".into(),
                });
            }
        };
        for piece in bytes.chunks(piece) {
            decoder.receive(piece);
            take(&mut decoder);
        }
        decoder.end_of_input();
        take(&mut decoder);
        actions
    }

    #[track_caller]
    fn check(bytes: &[u8], expected: &[&str]) {
        for chunk_size in [1, 3, 7, bytes.len().max(1)] {
            assert_eq!(
                decode_in_chunks(bytes, chunk_size),
                expected,
                "in pieces of {chunk_size}"
            );
        }
    }

    fn after_magic(rest: &[u8]) -> Vec<u8> {
        [MAGIC, rest].concat()
    }

    #[test]
    fn decodes_a_complete_session() {
        let mut bytes = after_magic(b"PING\n");
        bytes.extend(identify(BODY));
        bytes.extend(b"REGISTER t c\r\nREGISTER t\nUNREGISTER t c\nUNREGISTER t\nPING\nPING");
        check(
            &bytes,
            &[
                "ping",
                "identify h1",
                r#"register t Some("c")"#,
                "register t None",
                r#"unregister t Some("c")"#,
                "unregister t None",
                "ping",
                "close",
            ],
        );
    }

    #[test]
    fn rejects_invalid_magic() {
        check(b"", &["close"]);
        check(b"  V", &["close"]);
        check(b"  V2", &["E_BAD_PROTOCOL"]);
        check(b"GET / HTTP/1.1\r\n\r\n", &["E_BAD_PROTOCOL"]);
    }

    #[test]
    fn ignores_commands_after_an_error() {
        check(&after_magic(b"\nPING\n"), &["E_INVALID invalid command "]);
        check(
            &after_magic(b"NOPE x\nPING\n"),
            &["E_INVALID invalid command NOPE"],
        );
        check(
            &after_magic(b"REGISTER\nPING\n"),
            &["E_INVALID client must IDENTIFY"],
        );
    }

    #[test]
    fn rejects_a_second_identify() {
        let twice = [after_magic(&identify(BODY)), identify(BODY)].concat();
        check(&twice, &["identify h1", "E_INVALID cannot IDENTIFY again"]);
    }

    #[test]
    fn rejects_invalid_identify_bodies() {
        for (rest, error) in [
            (
                &b"IDENTIFY\n"[..],
                "E_BAD_BODY IDENTIFY failed to read body size",
            ),
            (
                b"IDENTIFY\n\0\0",
                "E_BAD_BODY IDENTIFY failed to read body size",
            ),
            (
                b"IDENTIFY\n\0\0\0\x05{}",
                "E_BAD_BODY IDENTIFY failed to read body",
            ),
            (
                b"IDENTIFY\n\0\0\0\0",
                "E_BAD_BODY IDENTIFY failed to decode JSON body",
            ),
            (
                b"IDENTIFY\n\0\0\0\x02{}",
                "E_BAD_BODY IDENTIFY missing fields",
            ),
            (
                b"IDENTIFY\n\xff\xff\xff\xff{}",
                "E_BAD_BODY IDENTIFY invalid body size",
            ),
            (
                b"IDENTIFY\n\x7f\xff\xff\xff{}",
                "E_BAD_BODY IDENTIFY invalid body size",
            ),
        ] {
            check(&after_magic(rest), &[error]);
        }
    }

    #[test]
    fn buffer_shrinks_after_a_long_command() {
        let mut decoder = Decoder::new();
        decoder.receive(MAGIC);
        let body = BODY.replace('}', &format!(",\"x\":\"{}\"}}", "x".repeat(30_000)));
        let line = format!("PING {}\n", "x".repeat(MAX_LINE_BYTES - 5));
        for command in [identify(&body), line.into_bytes()] {
            decoder.receive(&command);
            while decoder.next_action().is_some() {}
            assert!(decoder.input.capacity() <= RETAINED_BUFFER_BYTES);
        }
    }

    #[test]
    fn rejects_a_line_over_the_limit() {
        let mut decoder = Decoder::new();
        decoder.receive(MAGIC);
        let mut sent = 0;
        loop {
            decoder.receive(&[b'x'; 1000]);
            sent += 1000;
            match decoder.next_action() {
                None => assert!(sent <= MAX_LINE_BYTES),
                Some(action) => {
                    assert_eq!(action, Action::Fail(ProtocolError::LineTooLong));
                    break;
                }
            }
        }
        let long_but_valid = [b"PING ".as_slice(), &vec![b'x'; 1000], b"\n"].concat();
        check(&after_magic(&long_but_valid), &["ping", "close"]);
    }

    #[test]
    fn errors_truncate_long_input() {
        let text = |length| ProtocolError::InvalidCommand(vec![b'x'; length]).to_bytes();
        assert_eq!(
            text(MAX_ECHOED_BYTES).len(),
            text(0).len() + MAX_ECHOED_BYTES
        );
        assert_eq!(text(16_000).len(), text(0).len() + MAX_ECHOED_BYTES + 3);
        assert!(text(16_000).ends_with(b"xxx..."));
    }
}
