//! Maps every HTTP error to its status and message. This is the only place that does.

use std::borrow::Cow;

use raftlookupd_raft::Error;
use raftlookupd_raft::storage::event::Refusal;

use crate::auth::AuthError;
use crate::error::code;

/// An error response: `{"message":"..."}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum HttpError {
    /// A malformed request: a bad percent escape, a `;` or bytes that are not UTF-8 in the query, or a truncated body.
    InvalidRequest,
    /// The required argument with this name is absent.
    MissingArg(&'static str),
    /// The value of the argument with this name is not valid.
    InvalidArg(&'static str),
    /// The topic is not listed.
    TopicNotFound,
    /// The topic is not listed because it was deleted. The text says by whom.
    TopicDeleted(String),
    /// The channel is not listed.
    ChannelNotFound,
    /// The request needs a valid token, or its token does not allow it.
    Auth(AuthError),
    /// A web page of another origin has made a browser request a change.
    CrossOrigin,
    /// The member has no auth file, and a request for the scope `cluster` or `debug` lacks the token in the data path. The
    /// text says why the member has no such token, if that is the cause.
    NoLocalToken(Option<String>),
    /// As `NoLocalToken`, but the request has another token.
    WrongLocalToken,
    /// No such path.
    NotFound,
    /// The path only allows these methods.
    MethodNotAllowed(&'static str),
    /// The body is not a valid value for the setting.
    InvalidValue,
    /// The body is empty or too long.
    InvalidValueSize,
    /// A profile could not be taken.
    Profile(ProfileError),
    /// The body exceeds the size limit.
    BodyTooLarge,
    /// The body did not arrive in time.
    BodyTooSlow,
    /// The member is starting, or not in a cluster yet. The text says what it waits for, if known.
    Loading(Option<String>),
    /// There is no quorum; nothing was changed.
    NoQuorum,
    /// The disk or memory is almost full; nothing was changed.
    DiskFull,
    /// The cluster has no such member. The text is an explanation.
    UnknownMember(String),
    /// The membership change is unsafe. The text says what to do.
    ChangeRefused(String),
    /// The deadline passed after submission: the change may still be committed.
    OutcomeUnknown,
    /// Too many large responses are being built or sent.
    Busy,
    /// Too many clients wait for changes.
    TooManyWatchers,
    /// The client has sent too many requests within a second.
    TooManyRequests,
    /// The response does not fit into the memory for large responses.
    ResponseTooLarge,
    /// An internal failure of this member.
    Internal,
}

/// Why a profile could not be taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[cfg_attr(not(feature = "profiles"), allow(dead_code))]
pub(crate) enum ProfileError {
    /// The duration is out of range, or not a number.
    InvalidSeconds,
    /// Another CPU profile is being taken.
    CpuInUse,
    /// Another heap profile is being taken.
    HeapInUse,
    /// Allocations are not sampled.
    HeapSamplingDisabled,
    /// The program has no profilers.
    #[cfg(not(feature = "profiles"))]
    Absent,
    /// The client disconnected before the profile was complete.
    ClientDisconnected,
    /// An internal failure; the log has the reason.
    Failed,
}

impl HttpError {
    /// Returns a human-readable explanation, if the message needs one.
    pub(crate) fn reason(&self) -> Option<Cow<'_, str>> {
        match self {
            HttpError::TopicDeleted(reason)
            | HttpError::UnknownMember(reason)
            | HttpError::ChangeRefused(reason) => Some(reason.into()),
            HttpError::Loading(reason) => reason.as_deref().map(Cow::from),
            HttpError::Auth(denied) => Some(denied.to_string().into()),
            HttpError::CrossOrigin => Some(
                "a web page of another origin must not change anything; a proxy in front of the web UI must \
                 forward the Host header"
                    .into(),
            ),
            HttpError::NoLocalToken(None) => Some(
                "this needs the token in the member's data path, because the member has no --auth-file: run the command \
                 on a member's machine, or in its container or pod, with that member in --endpoints, or send this \
                 member's local.token, with --token-file or as a Bearer token. Each member has its own"
                    .into(),
            ),
            HttpError::WrongLocalToken => Some(
                "the given token was refused: this member has no --auth-file, and accepts only the token that is now in \
                 local.token, in the data path on the member's machine. Each member has its own, and replaces it when its \
                 address changes"
                    .into(),
            ),
            HttpError::NoLocalToken(Some(error)) => {
                Some(format!("this needs the token in the member's data path, but the member has none: {error}").into())
            }
            _ => None,
        }
    }

    /// The HTTP status and the machine-readable message.
    pub(crate) fn status_and_message(&self) -> (u16, String) {
        match self {
            HttpError::InvalidRequest => (400, "INVALID_REQUEST".into()),
            HttpError::MissingArg(name) => (400, format!("MISSING_ARG_{}", name.to_uppercase())),
            HttpError::InvalidArg(name) => (400, format!("INVALID_ARG_{}", name.to_uppercase())),
            HttpError::TopicNotFound | HttpError::TopicDeleted(_) => {
                (404, code::TOPIC_NOT_FOUND.into())
            }
            HttpError::ChannelNotFound => (404, code::CHANNEL_NOT_FOUND.into()),
            HttpError::Auth(AuthError::Unauthorized(..)) => (401, code::UNAUTHORIZED.into()),
            HttpError::Auth(AuthError::Forbidden(..)) => (403, "FORBIDDEN".into()),
            HttpError::CrossOrigin => (403, "CROSS_ORIGIN".into()),
            HttpError::NoLocalToken(_) | HttpError::WrongLocalToken => {
                (403, code::OWN_MACHINE_ONLY.into())
            }
            HttpError::NotFound => (404, code::NOT_FOUND.into()),
            HttpError::UnknownMember(_) => (404, code::MEMBER_NOT_FOUND.into()),
            HttpError::ChangeRefused(_) => (409, code::CHANGE_REFUSED.into()),
            HttpError::MethodNotAllowed(_) => (405, "METHOD_NOT_ALLOWED".into()),
            HttpError::InvalidValue => (400, "INVALID_VALUE".into()),
            HttpError::InvalidValueSize => (413, "INVALID_VALUE".into()),
            HttpError::Profile(error) => error.status_and_message(),
            HttpError::BodyTooSlow => (408, "BODY_TOO_SLOW".into()),
            HttpError::BodyTooLarge => (413, "BODY_TOO_LARGE".into()),
            HttpError::TooManyRequests => (429, "TOO_MANY_REQUESTS".into()),
            HttpError::Internal => (500, "INTERNAL_ERROR".into()),
            HttpError::ResponseTooLarge => (500, "ANSWER_TOO_LARGE".into()),
            HttpError::Busy => (503, "BUSY".into()),
            HttpError::TooManyWatchers => (503, "TOO_MANY_WATCHERS".into()),
            HttpError::Loading(_) => (503, code::LOADING.into()),
            HttpError::NoQuorum => (503, code::NO_QUORUM.into()),
            HttpError::DiskFull => (503, code::DISK_FULL.into()),
            HttpError::OutcomeUnknown => (504, code::OUTCOME_UNKNOWN.into()),
        }
    }
}

impl ProfileError {
    /// In plain text, as in Go programs; `go tool pprof` prints it.
    fn status_and_message(self) -> (u16, String) {
        let (status, message) = match self {
            ProfileError::InvalidSeconds => (400, "seconds must be a whole number from 1 to 300"),
            ProfileError::CpuInUse => (
                500,
                "Could not enable CPU profiling: cpu profiling already in use",
            ),
            ProfileError::HeapInUse => (
                500,
                "Could not take a heap profile: another one is in progress, try again",
            ),
            ProfileError::HeapSamplingDisabled => (
                404,
                "No heap profile: allocation sampling is disabled in this member",
            ),
            #[cfg(not(feature = "profiles"))]
            ProfileError::Absent => (404, "No profile: this program was built without profilers"),
            ProfileError::ClientDisconnected => (
                500,
                "The client disconnected before the profile was complete",
            ),
            ProfileError::Failed => (500, "Could not take the profile: see the log"),
        };
        (status, message.into())
    }
}

impl From<ProfileError> for HttpError {
    fn from(error: ProfileError) -> Self {
        HttpError::Profile(error)
    }
}

impl From<AuthError> for HttpError {
    fn from(denied: AuthError) -> Self {
        HttpError::Auth(denied)
    }
}

impl From<Error> for HttpError {
    fn from(error: Error) -> Self {
        match error {
            Error::EventRejected(Refusal::ChannelNotFound) => HttpError::ChannelNotFound,
            Error::Loading | Error::Stopping => HttpError::Loading(None),
            Error::NoQuorum | Error::QueueFull => HttpError::NoQuorum,
            Error::DiskFull => HttpError::DiskFull,
            Error::OutcomeUnknown => HttpError::OutcomeUnknown,
            Error::UnknownMember(reason) => HttpError::UnknownMember(reason),
            Error::ChangeRejected(reason) => HttpError::ChangeRefused(reason),
            Error::EventRejected(Refusal::NotAttached | Refusal::Releasing)
            | Error::Storage(_)
            | Error::StorageFailed(_)
            | Error::Membership(_)
            | Error::DataPathOutdated(_)
            | Error::Removed(_)
            | Error::Fatal(_) => HttpError::Internal,
        }
    }
}
