//! Describes the health of a cluster. PURE.
//!
//! `/cluster/health`, the metrics and `raftlookupd cluster status` all use it.
//!
//! - `alarm` defines the problems that a member reports about itself.
//! - `verdict` decides whether the cluster is healthy, and lists its problems.
//! - `problem` defines and words those problems.
//! - `link_error` decodes why a link is broken.
//! - `format` formats durations, sizes and shared phrases.

mod alarm;
mod format;
mod link_error;
mod problem;
mod verdict;

pub use crate::fitness::quorum::BrokenLink;
pub use crate::fitness::{MAX_QUORUM_AGE, is_running};
pub use crate::timing::{PEER_SILENCE_TIMEOUT, SUSPENSION_THRESHOLD};
pub use alarm::{Alarm, AlarmKind, RaisedAlarm, ReportedValue, SettingMismatch};
pub(crate) use format::describe_rollback;
pub use format::human_duration;
pub(crate) use link_error::LinkError;
pub use problem::{NoQuorum, Problem, SilentMember};
pub use verdict::{Health, MemberHealth, Role, VoterChange, WriteTimes, silent_member_advice};
