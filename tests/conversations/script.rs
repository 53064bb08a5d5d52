//! Parses a file of conversations. `main.rs` describes the notation. PURE.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::time::Duration;

use crate::json::Json;
use crate::text::{TextPattern, expand_repeats, unescape};

#[derive(Debug)]
pub struct Script {
    /// The server's flags.
    pub flags: Vec<String>,
    pub conversations: Vec<Conversation>,
}

#[derive(Debug)]
pub struct Conversation {
    pub title: String,
    /// Whether nsqlookupd behaves differently.
    pub differs: bool,
    /// With their line numbers.
    pub steps: Vec<(usize, Step)>,
}

impl Conversation {
    /// Whether the script starts programs itself.
    pub fn starts_programs(&self) -> bool {
        let mut steps = self.steps.iter();
        steps.any(|(_, step)| matches!(step, Step::Program(..)))
    }
}

#[derive(Debug)]
pub enum Step {
    Connect(String, ConnectMode),
    Send(String, SendAction),
    /// Expects these responses on this connection.
    ExpectV1(String, BodyPattern, usize),
    ExpectClosed(String),
    ExpectHttp(String, ExpectedResponse),
    Request(Request, When, ExpectedResponse),
    Wait(Duration),
    Program(ProgramStep),
}

#[derive(Debug)]
pub enum ConnectMode {
    Magic,
    WithoutMagic,
    Http,
    /// Connects and identifies as an nsqd on this host.
    Nsqd(String),
}

#[derive(Debug)]
pub enum SendAction {
    /// Sends one command, and repeats it if the member has no quorum.
    Command(Vec<u8>),
    Bytes(Vec<u8>),
    /// Sends this repeatedly during each `eventually`.
    RepeatedCommand(Vec<u8>),
    ShutdownWrite,
    Close,
    Reset,
}

#[derive(Debug)]
pub enum BodyPattern {
    Json(Json),
    Text(TextPattern),
}

#[derive(Debug)]
pub struct Request {
    pub method: String,
    pub target: String,
    pub headers: Vec<String>,
    pub body: Vec<u8>,
}

#[derive(Debug)]
pub enum When {
    Now,
    /// Repeats the request until the response matches, which must not happen within this time of
    /// the previous step.
    Eventually(Duration),
}

#[derive(Debug)]
pub struct ExpectedResponse {
    pub status: u16,
    pub body: BodyPattern,
    /// By name, in lower case.
    pub headers: Vec<(String, TextPattern)>,
    pub absent_headers: Vec<String>,
    /// Whether these must be the only headers.
    pub forbids_other_headers: bool,
}

#[derive(Debug)]
pub enum ProgramStep {
    /// Starts the program with these flags and this file. If it keeps running, the conversation
    /// continues with it.
    Start {
        flags: Vec<String>,
        file: String,
        keeps_running: bool,
    },
    Restart,
    Signal(String),
    ExpectExit(i32),
    /// Expects a line on `stdout` or `stderr`.
    ExpectLine(String, TextPattern),
    ExpectNoOutput(String),
}

const METHODS: [&str; 8] = [
    "GET", "POST", "PUT", "DELETE", "HEAD", "PATCH", "OPTIONS", "TRACE",
];

impl Script {
    /// Parses a script. The error names the line.
    pub fn parse(text: &str) -> Result<Script, String> {
        let mut lines = logical_lines(text).into_iter().peekable();
        let mut flags = Vec::new();
        if let Some((_, line)) = lines.next_if(|(_, line)| line.starts_with("flags: ")) {
            flags = words(&line).skip(1).collect();
        }
        let mut conversations = Vec::new();
        while let Some((number, line)) = lines.next() {
            let title = line
                .strip_prefix("## ")
                .ok_or(format!("line {number}: a title is expected"))?;
            let plain = title.strip_suffix(" (differs)");
            conversations.push(Conversation {
                title: plain.unwrap_or(title).into(),
                differs: plain.is_some(),
                steps: parse_steps(&mut lines)?,
            });
        }
        Ok(Script {
            flags,
            conversations,
        })
    }
}

/// Removes comments and empty lines, and joins indented lines with the previous one.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let comment = line.starts_with("# ") || line == "#";
        match lines.last_mut() {
            _ if line.is_empty() || comment => {}
            Some((_, above)) if line.starts_with(' ') => above.push_str(line.trim_start()),
            _ => lines.push((number, line.into())),
        }
    }
    lines
        .iter()
        .map(|(at, line)| (*at, expand_repeats(line)))
        .collect()
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split_whitespace().map(str::to_string)
}

fn parse_steps(
    lines: &mut Peekable<impl Iterator<Item = (usize, String)>>,
) -> Result<Vec<(usize, Step)>, String> {
    let mut steps = Vec::new();
    let mut http = BTreeSet::new();
    while let Some((number, line)) = lines.next_if(|(_, line)| !line.starts_with("## ")) {
        let mut rest = Vec::new();
        while let Some((_, line)) = lines.next_if(|(_, line)| is_detail(line)) {
            rest.push(line);
        }
        let step = parse_step(&line, &rest, &mut http);
        let step = step.map_err(|error| format!("line {number}: {error}"))?;
        steps.push((number, step));
    }
    Ok(steps)
}

/// Whether the line adds details to the previous one.
fn is_detail(line: &str) -> bool {
    let is_status = line.split(' ').next().unwrap_or_default().len() == 3
        && line.bytes().take(3).all(|byte| byte.is_ascii_digit());
    let starts = ["with ", "header ", "no header ", "no other header"];
    is_status || starts.iter().any(|start| line.starts_with(start))
}

fn parse_step(line: &str, details: &[String], http: &mut BTreeSet<String>) -> Result<Step, String> {
    let (first, rest) = line.split_once(' ').unwrap_or((line, ""));
    if METHODS.contains(&first) {
        return parse_request(line, When::Now, details);
    }
    if first == "eventually" {
        let (not_before, request) = match rest.strip_prefix("not before ") {
            Some(rest) => rest.split_once(' ').ok_or("a request is expected")?,
            None => ("0ms", rest),
        };
        let when = When::Eventually(parse_duration(not_before)?);
        return parse_request(request, when, details);
    }
    if line == "start again" {
        return Ok(Step::Program(ProgramStep::Restart));
    }
    if first == "start" || first == "run" {
        return parse_start(rest, first == "start", details);
    }
    if let Some(pattern) = rest.strip_prefix("< ")
        && http.contains(first)
    {
        let details = [&[pattern.to_string()], details].concat();
        return Ok(Step::ExpectHttp(first.into(), parse_response(&details)?));
    }
    if let Some(detail) = details.first() {
        return Err(format!("nothing is asked for before {detail:?}"));
    }
    if let Some(step) = parse_program_step(first, rest)? {
        return Ok(Step::Program(step));
    }
    if first == "wait" {
        return Ok(Step::Wait(parse_duration(rest)?));
    }
    let name = first.to_string();
    if rest == "connects to HTTP" {
        http.insert(name.clone());
    }
    parse_connection_step(name, rest)
}

fn parse_connection_step(name: String, what: &str) -> Result<Step, String> {
    let (verb, object) = what.split_once(' ').unwrap_or((what, ""));
    Ok(match (verb, object) {
        ("connects", "") => Step::Connect(name, ConnectMode::Magic),
        ("connects", "without magic") => Step::Connect(name, ConnectMode::WithoutMagic),
        ("connects", "to HTTP") => Step::Connect(name, ConnectMode::Http),
        ("is", "closed") => Step::ExpectClosed(name),
        ("is", _) => match object.strip_prefix("nsqd ") {
            Some(host) => Step::Connect(name, ConnectMode::Nsqd(host.into())),
            None => return Err(format!("what is {object:?}?")),
        },
        (">", _) => Step::Send(name, SendAction::Command(encode_command(object)?)),
        ("sends", _) => Step::Send(name, SendAction::Bytes(unescape(object)?)),
        ("keeps", _) => match object.strip_prefix("sending ") {
            Some(line) => Step::Send(name, SendAction::RepeatedCommand(encode_command(line)?)),
            None => return Err(format!("keeps what? {object:?}")),
        },
        ("says", "no more") => Step::Send(name, SendAction::ShutdownWrite),
        ("leaves", "") => Step::Send(name, SendAction::Close),
        ("breaks", "off") => Step::Send(name, SendAction::Reset),
        ("<", _) => {
            let repeated = object.strip_suffix(" times").and_then(|rest| {
                let (pattern, times) = rest.rsplit_once(", ")?;
                Some((pattern, times.parse().ok()?))
            });
            let (text, times) = repeated.unwrap_or((object, 1));
            Step::ExpectV1(name, parse_body_pattern(text)?, times)
        }
        _ => return Err(format!("what does it mean that {name} {what:?}?")),
    })
}

/// Encodes a command with its LF, and the body of an IDENTIFY with its length.
fn encode_command(line: &str) -> Result<Vec<u8>, String> {
    match line.strip_prefix("IDENTIFY ") {
        Some(body) if body.starts_with('{') => Ok(encode_identify(body.as_bytes())),
        Some(body) => Ok(encode_identify(&unescape(body)?)),
        None => Ok([unescape(line)?, b"\n".to_vec()].concat()),
    }
}

/// Encodes an IDENTIFY with this body.
pub fn encode_identify(body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_be_bytes();
    [b"IDENTIFY\n", &length[..], body].concat()
}

fn parse_body_pattern(text: &str) -> Result<BodyPattern, String> {
    if text.starts_with('{') {
        return Ok(BodyPattern::Json(Json::parse_pattern(text)?));
    }
    Ok(BodyPattern::Text(TextPattern::parse(text)?))
}

fn parse_request(request: &str, when: When, details: &[String]) -> Result<Step, String> {
    let (method, target) = request.split_once(' ').ok_or("a target is expected")?;
    let mut request = Request {
        method: method.into(),
        target: String::from_utf8(unescape(target)?).map_err(|error| error.to_string())?,
        headers: Vec::new(),
        body: Vec::new(),
    };
    let with: Vec<&str> = details
        .iter()
        .take_while(|line| line.starts_with("with "))
        .map(|line| &line["with ".len()..])
        .collect();
    for line in &with {
        match line.strip_prefix("body ") {
            Some(body) => request.body = unescape(body)?,
            None => request.headers.push(line.to_string()),
        }
    }
    let response = parse_response(&details[with.len()..])?;
    Ok(Step::Request(request, when, response))
}

fn parse_response(details: &[String]) -> Result<ExpectedResponse, String> {
    let (first, headers) = details.split_first().ok_or("its answer is missing")?;
    let (status, body) = first.split_once(' ').unwrap_or((first, ""));
    let mut response = ExpectedResponse {
        status: status.parse().map_err(|_| format!("no status: {status}"))?,
        body: parse_body_pattern(body)?,
        headers: Vec::new(),
        absent_headers: Vec::new(),
        forbids_other_headers: false,
    };
    for line in headers {
        if let Some(header) = line.strip_prefix("header ") {
            let (name, value) = header.split_once(": ").ok_or("a header needs its value")?;
            let value = TextPattern::parse(value)?;
            response.headers.push((name.to_ascii_lowercase(), value));
        } else if let Some(name) = line.strip_prefix("no header ") {
            response.absent_headers.push(name.to_ascii_lowercase());
        } else if line == "no other header" {
            response.forbids_other_headers = true;
        } else {
            return Err(format!("not expected here: {line:?}"));
        }
    }
    Ok(response)
}

fn parse_start(flags: &str, keeps_running: bool, details: &[String]) -> Result<Step, String> {
    let mut file = String::new();
    for line in details {
        let line = line
            .strip_prefix("with file ")
            .ok_or("a line of the file is expected")?;
        file.push_str(&format!("{line}\n"));
    }
    let flags = words(flags)
        .map(|word| unescape(&word))
        .map(|flag| String::from_utf8(flag?).map_err(|error| error.to_string()));
    Ok(Step::Program(ProgramStep::Start {
        flags: flags.collect::<Result<_, _>>()?,
        file,
        keeps_running,
    }))
}

fn parse_program_step(first: &str, rest: &str) -> Result<Option<ProgramStep>, String> {
    Ok(Some(match first {
        "stdout" | "stderr" if rest == "is empty" => ProgramStep::ExpectNoOutput(first.into()),
        "stdout" | "stderr" => ProgramStep::ExpectLine(first.into(), TextPattern::parse(rest)?),
        "signal" => ProgramStep::Signal(rest.into()),
        "exit" => ProgramStep::ExpectExit(rest.parse().map_err(|_| "no exit code")?),
        _ => return Ok(None),
    }))
}

/// Parses `300ms` or `2s`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let number = |digits: &str| digits.parse().map_err(|_| format!("no duration: {text}"));
    match text.strip_suffix("ms") {
        Some(digits) => Ok(Duration::from_millis(number(digits)?)),
        None => Ok(Duration::from_secs(number(text.trim_end_matches('s'))?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps_of(text: &str) -> Vec<(usize, Step)> {
        let script = Script::parse(&format!("## title\n{text}")).unwrap();
        script.conversations.into_iter().next().unwrap().steps
    }

    #[test]
    fn files_consist_of_flags_and_conversations() {
        let text = "# prose\nflags: --a=1 -b\n\n## one\nwait 1s\n## two (differs)\n\n# more\n";
        let script = Script::parse(text).unwrap();
        assert_eq!(script.flags, ["--a=1", "-b"]);
        let [one, two] = &script.conversations[..] else {
            panic!("two conversations");
        };
        assert_eq!((one.title.as_str(), one.differs), ("one", false));
        assert!(matches!(one.steps[..], [(5, Step::Wait(time))] if time.as_secs() == 1));
        assert_eq!((two.title.as_str(), two.differs), ("two", true));
        assert!(two.steps.is_empty());
    }

    #[test]
    fn commands_are_encoded_to_bytes() {
        for (line, bytes) in [
            ("c1 > PING", &b"PING\n"[..]),
            (r"c1 > \x20PING\r", b" PING\r\n"),
            (
                r#"c1 > IDENTIFY {"a":"\n"}"#,
                b"IDENTIFY\n\0\0\0\x0a{\"a\":\"\\n\"}",
            ),
            (r"c1 > IDENTIFY [\0]", b"IDENTIFY\n\0\0\0\x03[\0]"),
            (r"c1 sends  \x20 V1<P*2>", b"   V1PP"),
            ("c1 sends a\n  b\n  c", b"abc"),
        ] {
            let steps = steps_of(line);
            let [(2, Step::Send(_, SendAction::Command(sent) | SendAction::Bytes(sent)))] =
                &steps[..]
            else {
                panic!("{line} is {steps:?}");
            };
            assert_eq!(sent, bytes, "{line}");
        }
    }

    #[test]
    fn requests_and_responses_are_parsed() {
        let steps = steps_of(
            "POST /a#b\nwith X: y\nwith body b\\0\n200\nno header Allow\n\
             eventually not before 900ms GET /c\n404 {\"message\":\n  \"X\"}\nheader A-B: <any>\n\
             no other header",
        );
        let [
            (2, Step::Request(post, When::Now, done)),
            (7, Step::Request(get, when, found)),
        ] = &steps[..]
        else {
            panic!("{steps:?}");
        };
        assert_eq!([&post.method, &post.target], ["POST", "/a#b"]);
        assert_eq!(post.headers, ["X: y"]);
        assert_eq!(post.body, b"b\0");
        assert_eq!(done.status, 200);
        assert_eq!(done.absent_headers, ["allow"]);
        assert!(!done.forbids_other_headers && matches!(done.body, BodyPattern::Text(_)));
        assert_eq!(get.method, "GET");
        assert!(matches!(when, When::Eventually(time) if time.as_millis() == 900));
        assert_eq!((found.status, found.headers[0].0.as_str()), (404, "a-b"));
        assert!(found.forbids_other_headers && matches!(found.body, BodyPattern::Json(_)));
    }

    #[test]
    fn invalid_scripts_are_refused() {
        for line in [
            "GET /x",
            "GET /x\n20",
            "GET /x\nheader A: b",
            "GET /x\n200\nwith A: b",
            "PING",
            "c1 dances",
            "c1 is happy",
            "c1 < {",
            "200 OK",
            "c1 > PING\n200 OK",
            "wait long",
            "exit well",
            "run --x\n200",
        ] {
            let error = Script::parse(&format!("## title\n{line}")).unwrap_err();
            assert!(error.starts_with("line 2: "), "{line}: {error}");
        }
        assert!(Script::parse("c1 connects").is_err());
    }
}
