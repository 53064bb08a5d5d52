//! Formats `tracing` events as log lines, as text or JSON.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt::{self, Debug, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use chrono::{DateTime, Local, SecondsFormat, Utc};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::logging::upstream;
use crate::logging::{LogFormat, LogSettings};
use crate::text::escape::{MAX_ESCAPE_LEN, escape, needs_escape};
use crate::text::json;

/// Limit of the message and of each field in a line.
const MAX_FIELD_BYTES: usize = 2 * 1024;

/// Enough for most messages, and for what precedes a message, so that their buffers need not grow.
const INITIAL_TEXT_BYTES: usize = 128;

/// Renders a line, without its LF.
pub(super) fn render(
    settings: &LogSettings,
    level: &str,
    target: &str,
    message: &str,
    fields: &[(&str, Value)],
) -> String {
    match settings.format {
        LogFormat::Text => {
            let mut line = String::with_capacity(INITIAL_TEXT_BYTES + message.len());
            line.push_str(&settings.prefix);
            push_local_time(&mut line, SystemTime::now());
            line.extend([" ", level, ": ", &escape(&truncate(message))]);
            for (name, value) in fields {
                line.extend([" ", name, "="]);
                let text = match value {
                    Value::String(text) if text.is_empty() || text.contains([' ', '"']) => {
                        format!("{:?}", truncate(text)).into()
                    }
                    Value::String(text) => truncate(text),
                    value => value.to_string().into(),
                };
                line.push_str(&escape(&text));
            }
            line
        }
        LogFormat::Json => {
            let mut object = Map::new();
            let time = Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true);
            object.insert("time".into(), time.into());
            object.insert("level".into(), level.to_lowercase().into());
            object.insert("target".into(), target.into());
            object.insert("message".into(), truncate(message).into());
            for (name, value) in fields {
                let taken = object.contains_key(*name);
                let name = if taken {
                    format!("event_{name}")
                } else {
                    (*name).into()
                };
                let value = match value {
                    Value::String(text) => truncate(text).into(),
                    value => value.clone(),
                };
                object.insert(name, value);
            }
            json::escape_serialized(&Value::Object(object).to_string())
        }
    }
}

/// Appends a time like `2006/01/02 15:04:05.000000`.
fn push_local_time(line: &mut String, time: SystemTime) {
    thread_local! {
        /// The second of this thread's last line, and its text. Formatting it takes longer than the rest of a line.
        static LAST_SECOND: RefCell<Option<(u64, String)>> = const { RefCell::new(None) };
    }
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    let second = since_epoch.as_secs();
    let format = || {
        DateTime::<Local>::from(time)
            .format("%Y/%m/%d %H:%M:%S.")
            .to_string()
    };
    let pushed = LAST_SECOND.try_with(|last| {
        let mut last = last.borrow_mut();
        last.take_if(|(last, _)| *last != second);
        let (_, text) = last.get_or_insert_with(|| (second, format()));
        line.push_str(text);
    });
    // A thread that is ending may have dropped its variables.
    if pushed.is_err() {
        line.push_str(&format());
    }
    // Writing to a string cannot fail.
    let _ = write!(line, "{:06}", since_epoch.subsec_micros());
}

/// Truncates text whose length a client controls. Requests of 32 KiB would fill the disk with log lines.
fn truncate(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_FIELD_BYTES / MAX_ESCAPE_LEN {
        return text.into();
    }
    let mut length = 0;
    let end = text.char_indices().find(|(_, c)| {
        length += if needs_escape(*c) {
            MAX_ESCAPE_LEN
        } else {
            c.len_utf8()
        };
        length > MAX_FIELD_BYTES
    });
    match end {
        Some((end, _)) => format!("{}...", &text[..end]).into(),
        None => text.into(),
    }
}

pub(super) struct LineFormatter(pub(super) LogSettings);

impl<S, N> FormatEvent<S, N> for LineFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let metadata = event.metadata();
        let level = match *metadata.level() {
            Level::ERROR => "ERROR",
            Level::WARN => "WARNING",
            Level::INFO => "INFO",
            Level::DEBUG | Level::TRACE => "DEBUG",
        };
        let is_upstream_line = metadata.target() == upstream::TARGET;
        let fields = if is_upstream_line && self.0.format == LogFormat::Text {
            EventFields::message_only(event)
        } else {
            EventFields::from_event(event)
        };
        let EventFields { message, others } = fields;
        let text = render(&self.0, level, metadata.target(), &message, &others);
        writer.write_str(&text)?;
        writer.write_str("\n")
    }
}

/// The message and fields of an event.
#[derive(Debug, Default)]
pub(super) struct EventFields {
    pub(super) message: String,
    pub(super) others: Vec<(&'static str, Value)>,
}

/// Collects only the message. Formatting a field takes as long as formatting the message.
struct MessageVisitor(String);

impl Visit for MessageVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            // Writing to a string cannot fail.
            let _ = write!(self.0, "{value:?}");
        }
    }
}

impl EventFields {
    pub(super) fn from_event(event: &Event<'_>) -> EventFields {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        fields
    }

    fn message_only(event: &Event<'_>) -> EventFields {
        let mut message = MessageVisitor(String::with_capacity(INITIAL_TEXT_BYTES));
        event.record(&mut message);
        EventFields {
            message: message.0,
            others: Vec::new(),
        }
    }

    fn insert(&mut self, field: &Field, value: Value) {
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("message", value) => self.message = value.to_string(),
            // The origin of the `log` crate's events, which the log does not show.
            (name, _) if name.starts_with("log.") => {}
            (name, value) => self.others.push((name, value)),
        }
    }
}

impl Visit for EventFields {
    /// Also called for fields recorded with `%`. A list of strings already looks like JSON.
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        let list = text
            .starts_with('[')
            .then(|| serde_json::from_str(&text).ok());
        self.insert(field, list.flatten().unwrap_or(Value::String(text)));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value.into());
    }

    /// Durations in milliseconds have this type. Values too large for JSON integers become strings.
    fn record_u128(&mut self, field: &Field, value: u128) {
        let number = u64::try_from(value).map(Value::from);
        self.insert(field, number.unwrap_or_else(|_| value.to_string().into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value.into());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use serde_json::json;
    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::{Context, SubscriberExt};

    use super::*;

    fn rendered(format: LogFormat, message: &str, fields: &[(&str, Value)]) -> String {
        let settings = LogSettings {
            prefix: "[here] ".into(),
            format,
            ..LogSettings::default()
        };
        render(&settings, "WARNING", "raftlookupd::x", message, fields)
    }

    #[test]
    fn renders_text_lines() {
        let fields = [
            ("term", 5.into()),
            ("leader", "b".into()),
            ("error", "no quorum".into()),
            ("empty", "".into()),
            ("missing", vec!["b", "c"].into()),
        ];
        let line = rendered(LogFormat::Text, "a\nb\u{1b}[2J \u{e9}", &fields);
        let (prefix, rest) = line.split_at("[here] ".len());
        assert_eq!(prefix, "[here] ");
        let (time, text) = rest.split_at("2006/01/02 15:04:05.000000".len());
        let digits: String = time
            .chars()
            .map(|c| if c.is_ascii_digit() { '0' } else { c })
            .collect();
        assert_eq!(digits, "0000/00/00 00:00:00.000000");
        assert_eq!(
            text,
            " WARNING: a\\nb\\u{1b}[2J \u{e9} term=5 leader=b error=\"no quorum\" empty=\"\" missing=[\"b\",\"c\"]"
        );
    }

    #[test]
    fn each_line_has_its_own_time() {
        // The clock can also be set back.
        for micros in [7, 999_999, 1_000_000, 61_000_120, 5] {
            let time =
                UNIX_EPOCH + std::time::Duration::from_micros(1_700_000_000_000_000 + micros);
            let mut line = String::new();
            push_local_time(&mut line, time);
            let expected = DateTime::<Local>::from(time).format("%Y/%m/%d %H:%M:%S%.6f");
            assert_eq!(line, expected.to_string());
        }
    }

    #[test]
    fn long_values_are_truncated() {
        for long in ["\u{e9}", "\u{1b}", "\u{9b}"].map(|c| c.repeat(10_000)) {
            let fields = [("change", long.clone().into()), ("by", "b".into())];
            for format in [LogFormat::Text, LogFormat::Json] {
                let line = rendered(format, &long, &fields);
                assert!(line.len() < 3 * MAX_FIELD_BYTES, "{}", line.len());
                assert_eq!(line.matches("...").count(), 2, "{line}");
            }
        }
    }

    #[test]
    fn bidi_overrides_are_escaped() {
        let text = "h\u{202e}1";
        for format in [LogFormat::Text, LogFormat::Json] {
            let line = rendered(format, text, &[("host", text.into())]);
            assert!(line.is_ascii(), "{line}");
            assert_eq!(line.matches("202e").count(), 2, "{line}");
        }
    }

    #[test]
    fn renders_json_lines() {
        let fields = [
            ("term", 5.into()),
            ("leader", "b".into()),
            ("target", "c".into()),
        ];
        let message = "a\n\"b\"\u{1b}[2J\u{9b}2J\u{7f}";
        let line = rendered(LogFormat::Json, message, &fields);
        assert!(!line.contains(char::is_control), "{line}");
        let object: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(object["message"], message);
        let time = object["time"].as_str().unwrap();
        assert!(chrono::DateTime::parse_from_rfc3339(time).is_ok(), "{time}");
        assert!(time.ends_with('Z'), "{time}");
        assert_eq!(object["level"], "warning");
        assert_eq!(object["target"], "raftlookupd::x");
        assert_eq!(object["term"], 5);
        assert_eq!(object["leader"], "b");
        assert_eq!(object["event_target"], "c");
    }

    struct CaptureLayer(Arc<Mutex<EventFields>>);

    impl<S: Subscriber> Layer<S> for CaptureLayer {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            *self.0.lock().unwrap() = EventFields::from_event(event);
        }
    }

    #[test]
    fn values_keep_their_types() {
        let kept = Arc::new(Mutex::new(EventFields::default()));
        let subscriber = tracing_subscriber::registry().with(CaptureLayer(kept.clone()));
        tracing::subscriber::with_default(subscriber, || {
            let leader: Option<&str> = None;
            tracing::info!(
                term = 5,
                share = 0.5,
                took_ms = 7_u128,
                leader,
                is_voter = true,
                error = %"[::1]:1 is gone",
                missing = ?["b", "c"],
                "a {}", 1
            );
        });
        let fields = kept.lock().unwrap();
        assert_eq!(fields.message, "a 1");
        let expected = [
            ("term", json!(5)),
            ("share", json!(0.5)),
            ("took_ms", json!(7)),
            ("is_voter", json!(true)),
            ("error", json!("[::1]:1 is gone")),
            ("missing", json!(["b", "c"])),
        ];
        assert_eq!(fields.others, expected);
    }
}
