//! Tracks the commands of a session, and the effects that they must have. This is the oracle.
//!
//! It implements the rules in `src/nsqd/owner.rs`, and only sees the external behaviour: commands
//! in the order in which the server reads them, responses, and committed events.

use super::names::{COUNT, Name};

/// The state of one name in a session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Word {
    pub said: Said,
    /// Whether its REGISTER was answered `OK`.
    pub confirmed: bool,
    /// Whether it was recorded at the session's member at any time since that REGISTER.
    pub recorded: bool,
    /// Whether it must stay in the registry from now on.
    pub promised: bool,
    /// Whether it is a topic that was only registered through a channel.
    pub implied: bool,
    /// Whether a delete was committed since that REGISTER.
    pub deleted: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Said {
    #[default]
    No,
    /// A delete may count as earlier or later.
    Maybe,
    Yes,
}

#[derive(Debug, Clone, Default)]
pub struct Words([Word; COUNT]);

impl Words {
    pub fn of(&self, name: Name) -> Word {
        self.0[name.0]
    }

    /// Handles a received REGISTER. `recorded` returns whether a name is recorded now.
    pub fn register(&mut self, name: Name, recorded: impl Fn(Name) -> bool) {
        let fresh = |name: Name, implied: bool| Word {
            said: Said::Yes,
            recorded: recorded(name),
            implied,
            ..Word::default()
        };
        self.0[name.0] = fresh(name, false);
        let topic = name.topic();
        if topic != name && self.of(topic).said != Said::Yes {
            self.0[topic.0] = fresh(topic, true);
        }
    }

    /// Handles a received UNREGISTER.
    pub fn unregister(&mut self, name: Name) {
        let word = self.of(name);
        if !name.is_topic() && word.said == Said::Yes && !word.confirmed {
            // The implied topic stays, and is unconfirmed as well.
            let topic = &mut self.0[name.topic().0];
            topic.confirmed = false;
            topic.implied = true;
        }
        for below in name.below() {
            self.0[below] = Word::default();
        }
    }

    /// Handles a REGISTER that is answered `OK` and recorded.
    pub fn confirm(&mut self, name: Name) {
        for sub in [name, name.topic()] {
            let word = &mut self.0[sub.0];
            if word.said != Said::No {
                word.confirmed |= sub == name || word.implied;
                word.promised = word.said == Said::Yes;
            }
        }
    }

    /// Handles a committed claim of the name for the session's producer and member.
    pub fn is_recorded(&mut self, name: Name) {
        self.0[name.0].recorded = true;
        self.0[name.topic().0].recorded = true;
    }

    /// Handles a committed delete of the name.
    pub fn delete(&mut self, name: Name) {
        let mut stays = Said::No;
        for below in name.below().rev() {
            let is_topic = Name(below).is_topic() && name.is_topic();
            let word = &mut self.0[below];
            if word.said == Said::No {
                continue;
            }
            word.promised = false;
            word.deleted = true;
            word.said = match word {
                Word {
                    confirmed: true, ..
                } => Said::No,
                Word {
                    recorded: false,
                    implied: false,
                    ..
                } => word.said,
                _ => Said::Maybe,
            };
            if is_topic && word.said < stays {
                // Remaining channels keep their topic.
                *word = Word {
                    said: stays,
                    recorded: word.recorded,
                    implied: true,
                    deleted: true,
                    ..Word::default()
                };
            }
            stays = stays.max(word.said);
        }
    }

    /// Handles a name that was confirmed, but deleted before the response.
    pub fn was_deleted(&mut self, name: Name) {
        for name in [name, name.topic()] {
            let word = &mut self.0[name.0];
            word.promised = false;
            if word.said == Said::Yes {
                word.said = Said::Maybe;
            }
        }
    }

    /// Withdraws all guarantees while the member is away.
    pub fn retract(&mut self) {
        for word in &mut self.0 {
            word.promised = false;
        }
    }

    pub fn promised(&self) -> impl Iterator<Item = Name> {
        let words = self.0.iter().enumerate();
        words
            .filter(|(_, word)| word.promised)
            .map(|(at, _)| Name(at))
    }
}
