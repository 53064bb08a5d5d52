//! Tracks the commands of a session, and the effects that they must have. This is the oracle.
//!
//! It implements the rules in `src/nsqd/owner.rs`, and only sees the external behaviour: commands
//! in the order in which the server reads them, responses, and committed events.

use super::names::{NAME_COUNT, Name};

/// The state of one name in a session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct NameState {
    pub wanted: Wanted,
    /// Whether its REGISTER was answered `OK`.
    pub is_confirmed: bool,
    /// Whether it was recorded at the session's member at any time since that REGISTER.
    pub was_recorded: bool,
    /// Whether it must stay in the registry from now on.
    pub is_guaranteed: bool,
    /// Whether it is a topic that was only registered through a channel.
    pub is_implied: bool,
    /// Whether a delete was committed since that REGISTER.
    pub was_deleted: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wanted {
    #[default]
    No,
    /// A delete may count as earlier or later.
    Maybe,
    Yes,
}

#[derive(Debug, Clone, Default)]
pub struct SessionOracle([NameState; NAME_COUNT]);

impl SessionOracle {
    pub fn state_of(&self, name: Name) -> NameState {
        self.0[name.0]
    }

    /// Handles a received REGISTER. `recorded` returns whether a name is recorded now.
    pub fn register(&mut self, name: Name, recorded: impl Fn(Name) -> bool) {
        let fresh = |name: Name, is_implied: bool| NameState {
            wanted: Wanted::Yes,
            was_recorded: recorded(name),
            is_implied,
            ..NameState::default()
        };
        self.0[name.0] = fresh(name, false);
        let topic = name.topic();
        if topic != name && self.state_of(topic).wanted != Wanted::Yes {
            // The topic's own REGISTER may still wait for its response.
            let was_deleted = self.state_of(topic).was_deleted;
            self.0[topic.0] = NameState {
                was_deleted,
                ..fresh(topic, true)
            };
        }
    }

    /// Handles a received UNREGISTER.
    pub fn unregister(&mut self, name: Name) {
        let state = self.state_of(name);
        if !name.is_topic() && state.wanted == Wanted::Yes && !state.is_confirmed {
            // The implied topic stays, and is unconfirmed as well.
            let topic = &mut self.0[name.topic().0];
            topic.is_confirmed = false;
            topic.is_implied = true;
        }
        for below in name.with_channels() {
            self.0[below] = NameState::default();
        }
    }

    /// Handles a REGISTER that is answered `OK` and recorded.
    pub fn confirm(&mut self, name: Name) {
        for sub in [name, name.topic()] {
            let state = &mut self.0[sub.0];
            if state.wanted != Wanted::No {
                state.is_confirmed |= sub == name || state.is_implied;
                state.is_guaranteed = state.wanted == Wanted::Yes;
            }
        }
    }

    /// Handles a committed claim of the name for the session's producer and member.
    pub fn mark_recorded(&mut self, name: Name) {
        self.0[name.0].was_recorded = true;
        self.0[name.topic().0].was_recorded = true;
    }

    /// Handles a committed delete of the name.
    pub fn delete(&mut self, name: Name) {
        let mut remaining = Wanted::No;
        for below in name.with_channels().rev() {
            let is_topic = Name(below).is_topic() && name.is_topic();
            let state = &mut self.0[below];
            if state.wanted == Wanted::No {
                continue;
            }
            state.is_guaranteed = false;
            state.was_deleted = true;
            state.wanted = match state {
                NameState {
                    is_confirmed: true, ..
                } => Wanted::No,
                NameState {
                    was_recorded: false,
                    is_implied: false,
                    ..
                } => state.wanted,
                _ => Wanted::Maybe,
            };
            if is_topic && state.wanted < remaining {
                // Remaining channels keep their topic.
                *state = NameState {
                    wanted: remaining,
                    was_recorded: state.was_recorded,
                    is_implied: true,
                    was_deleted: true,
                    ..NameState::default()
                };
            }
            remaining = remaining.max(state.wanted);
        }
    }

    /// Handles a name that was confirmed, but deleted before the response.
    pub fn mark_deleted_before_response(&mut self, name: Name) {
        for name in [name, name.topic()] {
            let state = &mut self.0[name.0];
            state.is_guaranteed = false;
            if state.wanted == Wanted::Yes {
                state.wanted = Wanted::Maybe;
            }
        }
    }

    /// Withdraws all guarantees while the member is away.
    pub fn withdraw_guarantees(&mut self) {
        for state in &mut self.0 {
            state.is_guaranteed = false;
        }
    }

    pub fn guaranteed_names(&self) -> impl Iterator<Item = Name> {
        let states = self.0.iter().enumerate();
        states
            .filter(|(_, state)| state.is_guaranteed)
            .map(|(at, _)| Name(at))
    }
}
