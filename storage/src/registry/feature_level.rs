//! Defines the feature level, which tells the kinds of events that a member can read. PURE.
//!
//! A member that cannot read a log entry has to stop. All supported releases have the same level, so nothing checks it
//! before an event is proposed. A release that adds a kind of event must raise the level, and must propose that event
//! only when every member has reported the new level.

/// The set of event kinds that a version can read: all kinds up to this level.
pub type FeatureLevel = u32;

/// The level of this program.
pub const CURRENT_LEVEL: FeatureLevel = 3;

/// The level of a member that was not reached yet.
pub const UNKNOWN_LEVEL: FeatureLevel = 0;
