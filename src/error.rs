//! Defines the program's two error types, with their exit statuses. An [`Error`] prevents the program from starting or
//! stops a member. A command that has started fails with [`CliError`].

use std::fmt::Display;
use std::path::PathBuf;

use raftlookupd_raft as raft;
use raftlookupd_raft::storage::error::quotes_shortage;

/// The values of `ErrorMessage::message` that commands act on.
pub(crate) mod code {
    pub(crate) const TOPIC_NOT_FOUND: &str = "TOPIC_NOT_FOUND";
    pub(crate) const CHANNEL_NOT_FOUND: &str = "CHANNEL_NOT_FOUND";
    pub(crate) const MEMBER_NOT_FOUND: &str = "MEMBER_NOT_FOUND";
    pub(crate) const NOT_FOUND: &str = "NOT_FOUND";
    pub(crate) const UNAUTHORIZED: &str = "UNAUTHORIZED";
    pub(crate) const OWN_MACHINE_ONLY: &str = "OWN_MACHINE_ONLY";
    pub(crate) const CHANGE_REFUSED: &str = "CHANGE_REFUSED";
    pub(crate) const LOADING: &str = "LOADING";
    pub(crate) const NO_QUORUM: &str = "NO_QUORUM";
    pub(crate) const DISK_FULL: &str = "DISK_FULL";
    pub(crate) const OUTCOME_UNKNOWN: &str = "OUTCOME_UNKNOWN";
    /// The check of a deletion's token finds this code in the error's text, so `describe_error_code` must not reword it.
    pub(crate) const MISSING_ARG_TOPIC: &str = "MISSING_ARG_TOPIC";
}

/// An error of this crate. Its message is one line, with nsqlookupd's wording if nsqlookupd has the
/// same error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The command line or the environment is invalid.
    #[error("{0}")]
    Usage(String),
    /// The command line names a flag that does not exist.
    #[error("{0}")]
    UnknownFlag(String),
    /// The first argument is neither a flag nor a command.
    #[error("{0}")]
    UnknownCommand(String),
    /// The configuration file cannot be read, or is not TOML.
    #[error("failed to load config file {} - {reason}", path.display())]
    ConfigFile {
        /// The file.
        path: PathBuf,
        /// The reason, with the line number if known.
        reason: String,
    },
    /// The configuration file names a log level that does not exist.
    #[error("failed parsing log_level {value} - {reason}")]
    ConfigLogLevel {
        /// The value in the file.
        value: String,
        /// The valid values.
        reason: String,
    },
    /// A value in the configuration file is invalid.
    #[error("failed to coerce value for {key} ({value}) - {reason}")]
    ConfigValue {
        /// The key.
        key: String,
        /// The value in the file.
        value: String,
        /// The expected form.
        reason: String,
    },
    /// Settings are inconsistent, although each is valid.
    #[error("invalid value {value:?} for {flag}: {reason}")]
    InconsistentSetting {
        /// The flag, without dashes.
        flag: &'static str,
        /// Its value.
        value: String,
        /// The expected form.
        reason: String,
    },
    /// A file that a flag names cannot be used. The file may be complete a moment later, so a restart can help.
    #[error("cannot use {file}, the value of --{flag}: {reason}")]
    SettingFile {
        /// The flag, without dashes.
        flag: &'static str,
        /// The file, unless the value may be a secret.
        file: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The member cannot listen on an address.
    #[error("failed to instantiate nsqlookupd - listen ({address}) failed - {reason}")]
    Listen {
        /// As configured.
        address: String,
        /// The reason.
        reason: String,
    },
    /// The member could not form, join or rejoin its cluster.
    #[error("cannot start: {0}")]
    Start(#[source] raft::Error),
    /// The member has no access to its data path.
    #[error("cannot start: {cause}. {remedy}")]
    DataPath {
        /// What failed, with the full path.
        cause: String,
        /// The reason, and what to do about it.
        remedy: String,
    },
    /// The running member cannot continue.
    #[error("cannot continue: {0}")]
    Fatal(#[source] raft::Error),
    /// A task has panicked or ended unexpectedly.
    #[error("cannot continue: {0}. This is a bug: please report this line, and restart the member")]
    Bug(String),
    /// A resource limit of the system is too low for a start. The shortage may be temporary, so a restart can help.
    #[error("cannot start: {0}")]
    SystemLimit(String),
    /// A system call failed.
    #[error("cannot {action}: {source}")]
    System {
        /// The attempted action.
        action: &'static str,
        /// The system's reason.
        source: std::io::Error,
    },
}

impl Error {
    /// Returns the exit status of the process: 2 for an invalid command line or configuration; 74 (`EX_IOERR`) for
    /// disk errors and unusable data; 77 (`EX_NOPERM`) for a removed member; otherwise 1. With 74 and 77, a
    /// supervisor can tell that a restart alone does not help.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Usage(_)
            | Error::UnknownFlag(_)
            | Error::UnknownCommand(_)
            | Error::InconsistentSetting { .. } => 2,
            Error::DataPath { .. } => 74,
            Error::Start(error) | Error::Fatal(error) => match error {
                // A start on a full disk lists the member's nsqds, and recovers by itself.
                raft::Error::Storage(error) if error.is_shortage() => 1,
                raft::Error::StorageFailed(reason) if quotes_shortage(reason) => 1,
                raft::Error::Storage(_) | raft::Error::StorageFailed(_) => 74,
                raft::Error::Removed(_) => 77,
                _ => 1,
            },
            _ => 1,
        }
    }
}

/// The result of fallible calls of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// The failure of a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct CliError {
    /// The kind, which scripts can distinguish.
    pub kind: FailureKind,
    /// The human-readable reason, with one line for each problem.
    pub reason: String,
}

/// The kinds of failures, by exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The flags, or the file that they name, are wrong.
    Usage,
    /// An unhealthy cluster, or any other failure.
    Other,
    /// No endpoint responds.
    Unreachable,
    /// Every endpoint is some other server.
    WrongServer,
    /// A member or proxy keeps refusing requests because of its rate limit.
    RateLimited,
    /// No leader with a quorum.
    NoQuorum,
    /// No member, topic, channel or nsqd has this name.
    NotFound,
    /// Refused because it is unsafe.
    Refused,
    /// The token is missing, invalid, or does not allow it.
    AccessDenied,
    /// The member has no auth file, and the request lacks its token or comes from elsewhere. Another member may accept it.
    OwnMachineOnly,
    /// A response is larger than the command accepts.
    TooLarge,
    /// The disk or memory of a member is almost full.
    NoSpace,
    /// The outcome is unknown: the change may have been made.
    OutcomeUnknown,
    /// A backup or a data path cannot be read, written or used.
    Storage,
}

impl FailureKind {
    /// Returns the exit status.
    pub fn exit_code(self) -> u8 {
        match self {
            FailureKind::Usage => 2,
            FailureKind::Other
            | FailureKind::AccessDenied
            | FailureKind::OwnMachineOnly
            | FailureKind::TooLarge
            | FailureKind::NoSpace
            | FailureKind::RateLimited
            | FailureKind::OutcomeUnknown => 1,
            FailureKind::Unreachable | FailureKind::WrongServer => 3,
            FailureKind::NoQuorum => 4,
            FailureKind::NotFound => 5,
            FailureKind::Refused => 6,
            FailureKind::Storage => 74,
        }
    }

    /// Whether the same change of the registry may succeed a little later. `Refused` counts, because shortly after a
    /// start the leader can refuse a change until it has had contact with every member.
    pub(crate) fn is_retryable(self) -> bool {
        matches!(
            self,
            FailureKind::Unreachable
                | FailureKind::RateLimited
                | FailureKind::NoQuorum
                | FailureKind::Refused
                | FailureKind::NoSpace
                | FailureKind::OutcomeUnknown
        )
    }

    /// Returns the kind of an HTTP error response.
    pub(crate) fn from_response(status: u16, message: &str) -> FailureKind {
        match (status, message) {
            (503, code::NO_QUORUM) => FailureKind::NoQuorum,
            (404, code::MEMBER_NOT_FOUND | code::TOPIC_NOT_FOUND | code::CHANNEL_NOT_FOUND) => {
                FailureKind::NotFound
            }
            (409, code::CHANGE_REFUSED) => FailureKind::Refused,
            // The commands send NSQ's Accept header, so they get 401 in place of 403.
            (401 | 403, code::OWN_MACHINE_ONLY) => FailureKind::OwnMachineOnly,
            (401 | 403, _) => FailureKind::AccessDenied,
            (429, _) => FailureKind::RateLimited,
            (_, code::DISK_FULL) => FailureKind::NoSpace,
            (_, code::OUTCOME_UNKNOWN) => FailureKind::OutcomeUnknown,
            _ => FailureKind::Other,
        }
    }
}

impl CliError {
    pub(crate) fn new(kind: FailureKind, reason: impl Into<String>) -> CliError {
        let reason = reason.into();
        CliError { kind, reason }
    }

    /// A failure that scripts need not distinguish.
    pub(crate) fn other(reason: impl Into<String>) -> CliError {
        CliError::new(FailureKind::Other, reason)
    }

    /// Prefixes the reason with the attempted action, or with the endpoint.
    pub(crate) fn context(self, context: impl Display) -> CliError {
        CliError::new(self.kind, format!("{context}: {}", self.reason))
    }

    /// Wraps a failure that occurred after the command made a change. The kind is dropped, because scripts take most
    /// exit statuses to mean that nothing happened.
    pub(crate) fn after_change(self, change: impl Display) -> CliError {
        CliError::other(format!(
            "{change}, but the next step failed: {}",
            self.reason
        ))
    }

    /// Changes the exit status.
    pub(crate) fn with_kind(self, kind: FailureKind) -> CliError {
        CliError { kind, ..self }
    }
}

impl From<raft::Error> for CliError {
    fn from(error: raft::Error) -> CliError {
        let kind = match error {
            raft::Error::Storage(_) | raft::Error::StorageFailed(_) => FailureKind::Storage,
            _ => FailureKind::Other,
        };
        CliError::new(kind, error.to_string())
    }
}

/// For commands that read the settings of a member, or share other code with it.
impl From<Error> for CliError {
    fn from(error: Error) -> CliError {
        if error.exit_code() == FailureKind::Usage.exit_code() {
            CliError::new(FailureKind::Usage, error.to_string())
        } else {
            CliError::other(error.to_string())
        }
    }
}
