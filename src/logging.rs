//! Writes the log to standard error, in nsqlookupd's format or as JSON.
//!
//! A separate thread writes the lines in batches. Every request logs a line, and a system call and a thread wake-up for
//! each would take a fifth of the CPU time of a busy member. If standard error is not read, lines are dropped and
//! counted, and the member continues.
//!
//! The levels have nsqlookupd's names. `line` formats a `tracing` event.

mod line;
pub mod upstream;

use std::fmt;
use std::io::{self, BufWriter, Write};
use std::str::FromStr;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry, reload};

use line::{LineFormatter, render};

/// A log level. The log shows lines of this severity and above.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    /// Details.
    Debug = 1,
    /// Normal events.
    Info,
    /// Problems that an operator should look at.
    Warn,
    /// Errors.
    Error,
    /// Only errors that end the process.
    Fatal,
}

impl FromStr for LogLevel {
    type Err = String;

    fn from_str(text: &str) -> Result<LogLevel, String> {
        Ok(match text.to_lowercase().as_str() {
            "debug" => LogLevel::Debug,
            "info" => LogLevel::Info,
            "warn" => LogLevel::Warn,
            "error" => LogLevel::Error,
            "fatal" => LogLevel::Fatal,
            _ => {
                return Err(format!(
                    "invalid log level '{text}' (debug, info, warn, error, fatal)"
                ));
            }
        })
    }
}

impl LogLevel {
    /// Returns nsqd's number for the level, from 1 (debug) to 5 (fatal).
    pub fn number(self) -> u8 {
        self as u8
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warn",
            LogLevel::Error => "error",
            LogLevel::Fatal => "fatal",
        })
    }
}

/// Returns the filter for a level. Lines of our own crates are shown at this level and above.
/// Libraries log every failed call to an unreachable peer, many per second, which our own lines
/// report once, so their lines are shown only at debug.
fn level_filter(level: LogLevel) -> Targets {
    let (own, libraries) = match level {
        LogLevel::Debug => (LevelFilter::DEBUG, LevelFilter::WARN),
        LogLevel::Info => (LevelFilter::INFO, LevelFilter::ERROR),
        LogLevel::Warn => (LevelFilter::WARN, LevelFilter::ERROR),
        LogLevel::Error => (LevelFilter::ERROR, LevelFilter::ERROR),
        LogLevel::Fatal => (LevelFilter::OFF, LevelFilter::OFF),
    };
    let openraft = match level {
        LogLevel::Debug => LevelFilter::WARN,
        _ => LevelFilter::OFF,
    };
    // Also matches our other crates, whose names begin with "raftlookupd".
    Targets::new()
        .with_default(libraries)
        .with_target("openraft", openraft)
        .with_target("raftlookupd", own)
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// `[nsqlookupd] 2006/01/02 15:04:05.000000 INFO: text`, in local time.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<LogFormat, String> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err("must be text or json".into()),
        }
    }
}

/// The configuration of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The level: lines of this severity and above are shown.
    pub level: LogLevel,
    /// The prefix of lines in text format.
    pub prefix: String,
    /// The format of log lines.
    pub format: LogFormat,
}

impl Default for LogSettings {
    /// nsqlookupd's defaults, also used for errors before the configuration is known.
    fn default() -> LogSettings {
        LogSettings {
            level: LogLevel::Info,
            prefix: "[nsqlookupd] ".into(),
            format: LogFormat::Text,
        }
    }
}

/// The log of this process.
#[derive(Debug)]
pub struct Log {
    settings: LogSettings,
    level: Mutex<LogLevel>,
    filter: reload::Handle<Targets, Registry>,
    writer: NonBlocking,
}

/// Flushes the log when dropped: waits briefly until all lines are written.
#[derive(Debug)]
pub struct LogGuard {
    settings: LogSettings,
    writer: NonBlocking,
    _worker_guard: WorkerGuard,
}

impl LogGuard {
    /// Logs why the process ends, at every log level.
    pub fn fatal(&self, message: &str) {
        self.settings
            .write(&mut self.writer.clone(), "FATAL", message, &[]);
    }
}

impl Log {
    /// Returns the number of lines dropped because standard error was not read fast enough.
    pub fn dropped_lines(&self) -> usize {
        self.writer.error_counter().dropped_lines()
    }

    /// The current level.
    pub fn level(&self) -> LogLevel {
        *self.level.lock()
    }

    /// Changes the level. The change itself is always logged, so that the log explains its gaps.
    pub fn set_level(&self, level: LogLevel) {
        let mut current = self.level.lock();
        if let Err(error) = self.filter.reload(level_filter(level)) {
            tracing::error!(%error, "cannot change the log level");
            return;
        }
        let fields = [
            ("from", current.to_string().into()),
            ("to", level.to_string().into()),
        ];
        *current = level;
        let text = "log level changed until the next start";
        self.settings
            .write(&mut self.writer.clone(), "INFO", text, &fields);
    }
}

/// Limit of lines that wait for standard error; further lines are dropped and counted. The buffer is allocated at the
/// start.
const MAX_BUFFERED_LINES: usize = 1 << 14;

impl LogSettings {
    /// Starts the log of this process. A second call has no effect.
    pub fn start(&self) -> (Log, LogGuard) {
        let (writer, worker_guard) = NonBlockingBuilder::default()
            .buffered_lines_limit(MAX_BUFFERED_LINES)
            .finish(BatchingWriter::new(std::io::stderr()));
        let (filter, handle) = reload::Layer::new(level_filter(self.level));
        let layer = tracing_subscriber::fmt::layer()
            .event_format(LineFormatter(self.clone()))
            .with_writer(writer.clone())
            .log_internal_errors(false)
            .with_filter(filter);
        let started = tracing_subscriber::registry().with(layer).try_init();
        if let Err(error) = started {
            tracing::debug!(%error, "logging is already initialized");
        }
        let log = Log {
            settings: self.clone(),
            level: Mutex::new(self.level),
            filter: handle,
            writer: writer.clone(),
        };
        let guard = LogGuard {
            settings: self.clone(),
            writer,
            _worker_guard: worker_guard,
        };
        (log, guard)
    }

    /// Logs why the process ends, before the log has started.
    pub fn fatal(&self, message: &str) {
        self.write(&mut std::io::stderr(), "FATAL", message, &[]);
    }

    fn write(
        &self,
        out: &mut dyn Write,
        level: &str,
        message: &str,
        fields: &[(&str, serde_json::Value)],
    ) {
        let mut text = render(self, level, module_path!(), message, fields);
        text.push('\n');
        // There is nowhere to report a failure.
        let _ = out.write_all(text.as_bytes());
    }
}

/// How long lines are collected after a write. The delay is too short for a reader to notice, but an exit that
/// skips [`LogGuard`] loses these lines.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// `PIPE_BUF`: Linux does not interleave pipe writes of up to this size with those of other processes.
const MAX_WRITE_BYTES: usize = 4096;

/// Collects lines until it is flushed.
pub(super) struct BatchingWriter<W: Write>(BufWriter<W>);

impl<W: Write> BatchingWriter<W> {
    pub(super) fn new(out: W) -> Self {
        BatchingWriter(BufWriter::with_capacity(MAX_WRITE_BYTES, out))
    }
}

impl<W: Write> Write for BatchingWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write(line)
    }

    /// Called by the writer thread when it has no further lines. Errors are ignored: they would keep the thread from
    /// ending with the process, and there is nowhere to report them.
    fn flush(&mut self) -> io::Result<()> {
        let _ = self.0.flush();
        sleep(BATCH_DELAY);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    /// Records the length of each write.
    struct RecordingWriter(Vec<usize>);

    impl Write for RecordingWriter {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.push(bytes.len());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn batches_contain_only_whole_lines() {
        let mut writer = BatchingWriter::new(RecordingWriter(Vec::new()));
        let line = [b"x".repeat(999), b"\n".to_vec()].concat();
        for _ in 0..6 {
            writer.write_all(&line).unwrap();
        }
        writer.flush().unwrap();
        assert_eq!(writer.0.get_ref().0, [4000, 2000]);
    }

    #[test]
    fn levels_parse_case_insensitively() {
        for (text, level) in [
            ("debug", LogLevel::Debug),
            ("WARN", LogLevel::Warn),
            ("Error", LogLevel::Error),
            ("fatal", LogLevel::Fatal),
        ] {
            assert_eq!(text.parse(), Ok(level));
            assert_eq!(level.to_string(), text.to_lowercase());
        }
        for text in ["", "warning", "loud", "5", " info"] {
            assert!(text.parse::<LogLevel>().is_err(), "{text}");
        }
    }

    #[test]
    fn libraries_are_shown_only_at_debug() {
        for (level, target, of, expected) in [
            (LogLevel::Info, "raftlookupd::server", Level::INFO, true),
            (LogLevel::Info, "raftlookupd_raft::node", Level::INFO, true),
            (LogLevel::Info, "raftlookupd_storage", Level::DEBUG, false),
            (LogLevel::Debug, "raftlookupd", Level::DEBUG, true),
            (LogLevel::Fatal, "raftlookupd", Level::ERROR, false),
            (LogLevel::Info, "openraft::engine", Level::ERROR, false),
            (LogLevel::Debug, "openraft::engine", Level::WARN, true),
            (LogLevel::Info, "hyper::client", Level::WARN, false),
            (LogLevel::Info, "sled", Level::ERROR, true),
            (LogLevel::Fatal, "sled", Level::ERROR, false),
        ] {
            let is_shown = level_filter(level).would_enable(target, &of);
            assert_eq!(is_shown, expected, "{level:?} {target} {of}");
        }
    }
}
