//! Decodes nsqd's V1 protocol for one connection, with nsqlookupd's rules and error messages: bytes in, actions out.
//! PURE.
//!
//! The caller passes received bytes to [`Session::receive`] and takes actions from [`Session::next_action`] until there
//! are none. [`Instruction::Fail`] and [`Instruction::Close`] are final: commands pipelined after an error are not run.
//! `identify` parses the body of an IDENTIFY.

pub(crate) mod identify;

use std::borrow::Cow;
use std::fmt;

use raftlookupd_raft::storage::registry::values::{PeerInfo, ProducerId};

/// The first bytes of every connection.
pub(crate) const MAGIC: &[u8; 4] = b"  V1";

/// A command with two names of 64 bytes needs 150 bytes.
pub(crate) const LONGEST_LINE: usize = 16 * 1024;

/// Limit of an IDENTIFY body; nsqd's has a few hundred bytes. Untrusted clients can send incomplete bodies on 16,384
/// connections, and all of them must fit into memory.
pub(crate) const LONGEST_BODY: usize = 32 * 1024;

/// The capacity to which the input buffer shrinks between commands.
const KEPT_INPUT: usize = 4 * 1024;

/// What the caller must do about a command.
#[derive(Debug, PartialEq, Eq)]
pub enum Instruction {
    /// Record that the nsqd is alive, and respond with `OK`.
    Ping,
    /// Attach the nsqd, then respond with this member's identity.
    Attach(ProducerId, PeerInfo),
    /// Make the claim, then respond.
    Claim(String, Option<String>),
    /// Release the claim, then respond.
    Release(String, Option<String>),
    /// Respond with the error, then close.
    Fail(ProtocolError),
    /// Close without a response.
    Close,
}

/// What the decoder expects next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expect {
    Magic,
    Line,
    BodySize,
    Body(usize),
    Nothing,
}

/// The protocol state of one connection, from its first byte. The owner's session for the same connection starts later,
/// with IDENTIFY.
#[derive(Debug)]
pub struct Session {
    expect: Expect,
    identified: bool,
    commanded: bool,
    ended: bool,
    input: Vec<u8>,
    /// The number of bytes of `input` that have been consumed.
    read: usize,
    /// The number of bytes of `input` known to hold no LF.
    searched: usize,
}

impl Default for Session {
    fn default() -> Self {
        Self::new()
    }
}

impl Session {
    /// The state before the first byte.
    pub fn new() -> Self {
        Session {
            expect: Expect::Magic,
            identified: false,
            commanded: false,
            ended: false,
            input: Vec::new(),
            read: 0,
            searched: 0,
        }
    }

    /// Whether the client is unidentified and has an incomplete command, or has not sent its first.
    pub(crate) fn owes_command(&self) -> bool {
        let has_begun = self.expect != Expect::Line || self.read < self.input.len();
        !self.identified && (has_begun || !self.commanded)
    }

    /// Adds received bytes. Memory is bounded if the caller takes all actions before it reads more.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Records that the client has closed its side of the connection.
    pub(crate) fn end_of_input(&mut self) {
        self.ended = true;
    }

    /// The next action; `None` until more is received.
    pub fn next_action(&mut self) -> Option<Instruction> {
        loop {
            let action = match self.expect {
                Expect::Magic => self.magic(),
                Expect::Line => self.line(),
                Expect::BodySize => self.body_size(),
                Expect::Body(size) => self.body(size),
                Expect::Nothing => return None,
            };
            match action {
                Step::Wait if self.ended => return self.cut_off(),
                Step::Wait => {
                    self.forget_read();
                    return None;
                }
                Step::Go => {}
                Step::Do(action) => {
                    self.commanded = true;
                    if matches!(action, Instruction::Fail(_) | Instruction::Close) {
                        self.expect = Expect::Nothing;
                    }
                    return Some(action);
                }
            }
        }
    }

    /// Frees the memory of a long IDENTIFY or line as soon as it is read: the client may stay silent
    /// from now on.
    fn forget_read(&mut self) {
        self.input.drain(..self.read);
        self.searched -= self.read;
        self.read = 0;
        if self.input.len() <= KEPT_INPUT {
            self.input.shrink_to(KEPT_INPUT);
        }
    }

    /// The first bytes, which show the client's protocol.
    pub(crate) fn opening(&self) -> &[u8] {
        &self.input[..self.input.len().min(MAGIC.len())]
    }

    fn magic(&mut self) -> Step {
        match self.take(MAGIC.len()) {
            None => Step::Wait,
            Some(magic) if magic == MAGIC => {
                self.expect = Expect::Line;
                Step::Go
            }
            Some(_) => Step::fail(ProtocolError::BadMagic),
        }
    }

    fn line(&mut self) -> Step {
        let end = self.input[self.searched..]
            .iter()
            .position(|byte| *byte == b'\n');
        let length = end.map_or(self.input.len(), |end| self.searched + end) - self.read;
        if length > LONGEST_LINE {
            return Step::fail(ProtocolError::LineTooLong);
        }
        if end.is_none() {
            self.searched = self.input.len();
            return Step::Wait;
        }
        let line = self.input[self.read..self.read + length].to_vec();
        self.read += length + 1;
        self.searched = self.read;
        match Command::parse(&line) {
            Ok(Command::Ping) => Step::Do(Instruction::Ping),
            Ok(Command::Identify) if self.identified => Step::fail(ProtocolError::IdentifyAgain),
            Ok(Command::Identify) => {
                self.expect = Expect::BodySize;
                Step::Go
            }
            Ok(Command::Registration(..)) if !self.identified => {
                Step::fail(ProtocolError::MustIdentify)
            }
            Ok(Command::Registration(verb, names)) => match topic_and_channel(verb, &names) {
                Ok((topic, channel)) => Step::Do(match verb {
                    Verb::Register => Instruction::Claim(topic, channel),
                    Verb::Unregister => Instruction::Release(topic, channel),
                }),
                Err(error) => Step::fail(error),
            },
            Err(error) => Step::fail(error),
        }
    }

    fn body_size(&mut self) -> Step {
        let Some(size) = self.take(4).and_then(|size| <[u8; 4]>::try_from(size).ok()) else {
            return Step::Wait;
        };
        match usize::try_from(i32::from_be_bytes(size)) {
            Ok(size) if size <= LONGEST_BODY => {
                self.expect = Expect::Body(size);
                Step::Go
            }
            _ => Step::fail(ProtocolError::BodySizeInvalid),
        }
    }

    fn body(&mut self, size: usize) -> Step {
        let Some(body) = self.take(size) else {
            return Step::Wait;
        };
        match identify::parse(&body) {
            Ok((producer, info)) => {
                self.expect = Expect::Line;
                self.identified = true;
                Step::Do(Instruction::Attach(producer, info))
            }
            Err(error) => Step::fail(error),
        }
    }

    fn cut_off(&mut self) -> Option<Instruction> {
        let action = match self.expect {
            Expect::BodySize => Instruction::Fail(ProtocolError::BodySizeCut),
            Expect::Body(_) => Instruction::Fail(ProtocolError::BodyCut),
            Expect::Magic | Expect::Line | Expect::Nothing => Instruction::Close,
        };
        self.expect = Expect::Nothing;
        Some(action)
    }

    fn take(&mut self, count: usize) -> Option<Vec<u8>> {
        let taken = self.input.get(self.read..self.read + count)?.to_vec();
        self.read += count;
        self.searched = self.read;
        Some(taken)
    }
}

enum Step {
    Wait,
    Go,
    Do(Instruction),
}

impl Step {
    fn fail(error: ProtocolError) -> Step {
        Step::Do(Instruction::Fail(error))
    }
}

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

/// The response to a successful command.
pub(crate) const OK: &[u8] = b"OK";

/// Appends a response: its length in four bytes, big-endian, then its body.
pub(crate) fn frame(body: &[u8], out: &mut Vec<u8>) {
    // Cannot overflow: the longest response echoes a line, whose length is limited.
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

/// How much of an invalid name or command an error message echoes.
const REPEATED: usize = 1024;

fn shortened(sent: &[u8]) -> Cow<'_, [u8]> {
    match sent.split_at_checked(REPEATED) {
        Some((begin, [_, ..])) => [begin, b"..."].concat().into(),
        _ => sent.into(),
    }
}

impl ProtocolError {
    /// The body of the response.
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

    #[test]
    fn clients_with_an_incomplete_command() {
        let mut session = Session::new();
        for (bytes, owes) in [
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
            session.receive(bytes);
            while session.next_action().is_some() {}
            assert_eq!(session.owes_command(), owes, "{}", bytes.escape_ascii());
        }
    }

    const BODY: &str =
        r#"{"broadcast_address":"h1","tcp_port":4150,"http_port":4151,"version":"v"}"#;

    fn identify(body: &str) -> Vec<u8> {
        let length = u32::try_from(body.len()).unwrap().to_be_bytes();
        [b"IDENTIFY\n".as_slice(), &length, body.as_bytes()].concat()
    }

    /// Feeds the input in chunks of the given size, and returns a short description of each action.
    fn converse(bytes: &[u8], piece: usize) -> Vec<String> {
        let mut session = Session::new();
        let mut said = Vec::new();
        let mut take = |session: &mut Session| {
            while let Some(action) = session.next_action() {
                said.push(match action {
                    Instruction::Ping => "ping".into(),
                    Instruction::Attach(id, _) => format!("attach {}", id.broadcast_address),
                    Instruction::Claim(topic, channel) => format!("claim {topic} {channel:?}"),
                    Instruction::Release(topic, channel) => format!("release {topic} {channel:?}"),
                    Instruction::Fail(error) => String::from_utf8(error.text()).unwrap(),
                    Instruction::Close => "close".into(),
                });
            }
        };
        for piece in bytes.chunks(piece) {
            session.receive(piece);
            take(&mut session);
        }
        session.end_of_input();
        take(&mut session);
        said
    }

    #[track_caller]
    fn check(bytes: &[u8], expected: &[&str]) {
        for piece in [1, 3, 7, bytes.len().max(1)] {
            assert_eq!(converse(bytes, piece), expected, "in pieces of {piece}");
        }
    }

    fn after_magic(rest: &[u8]) -> Vec<u8> {
        [MAGIC, rest].concat()
    }

    #[test]
    fn a_complete_session() {
        let mut bytes = after_magic(b"PING\n");
        bytes.extend(identify(BODY));
        bytes.extend(b"REGISTER t c\r\nREGISTER t\nUNREGISTER t c\nUNREGISTER t\nPING\nPING");
        check(
            &bytes,
            &[
                "ping",
                "attach h1",
                r#"claim t Some("c")"#,
                "claim t None",
                r#"release t Some("c")"#,
                "release t None",
                "ping",
                "close",
            ],
        );
    }

    #[test]
    fn invalid_magics() {
        check(b"", &["close"]);
        check(b"  V", &["close"]);
        check(b"  V2", &["E_BAD_PROTOCOL"]);
        check(b"GET / HTTP/1.1\r\n\r\n", &["E_BAD_PROTOCOL"]);
    }

    #[test]
    fn nothing_follows_an_error() {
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
    fn identify_happens_once() {
        let twice = [after_magic(&identify(BODY)), identify(BODY)].concat();
        check(&twice, &["attach h1", "E_INVALID cannot IDENTIFY again"]);
    }

    #[test]
    fn invalid_identify_bodies() {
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
    fn a_long_command_is_not_kept() {
        let mut session = Session::new();
        session.receive(MAGIC);
        let body = BODY.replace('}', &format!(",\"x\":\"{}\"}}", "x".repeat(30_000)));
        let line = format!("PING {}\n", "x".repeat(LONGEST_LINE - 5));
        for command in [identify(&body), line.into_bytes()] {
            session.receive(&command);
            while session.next_action().is_some() {}
            assert!(session.input.capacity() <= KEPT_INPUT);
        }
    }

    #[test]
    fn an_endless_line_ends_the_session() {
        let mut session = Session::new();
        session.receive(MAGIC);
        let mut sent = 0;
        loop {
            session.receive(&[b'x'; 1000]);
            sent += 1000;
            match session.next_action() {
                None => assert!(sent <= LONGEST_LINE),
                Some(action) => {
                    assert_eq!(action, Instruction::Fail(ProtocolError::LineTooLong));
                    break;
                }
            }
        }
        let long_but_honest = [b"PING ".as_slice(), &vec![b'x'; 1000], b"\n"].concat();
        check(&after_magic(&long_but_honest), &["ping", "close"]);
    }
}

#[cfg(test)]
mod command_tests {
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
