//! Checks that no member deletes a name that a client has pinned or declared.

use std::collections::BTreeSet;

use raftlookupd_storage::event::{BatchResult, Event, MemberBatch};

use super::losses::{Requester, deleted_name, with_requesters};
use super::names::Name;
use super::world::World;

/// The pins and declarations that clients were told are in effect.
#[derive(Default)]
pub struct Pins {
    pinned: BTreeSet<Name>,
    declared: BTreeSet<Name>,
}

impl Pins {
    /// A topic's pin covers its channels, and whatever keeps a channel keeps its topic.
    fn keeps(&self, name: Name) -> bool {
        let mut names = name.with_channels().map(Name);
        self.pinned.contains(&name.topic())
            || names.any(|name| self.pinned.contains(&name) || self.declared.contains(&name))
    }
}

impl World {
    /// Checks a batch that has just been applied for the first time.
    pub fn check_pins(&mut self, batch: &MemberBatch, result: &BatchResult) {
        let BatchResult::Applied { refused } = result else {
            return;
        };
        for (position, (requester, event)) in (0..).zip(with_requesters(&batch.events)) {
            let pins = &mut self.checker.pins;
            let (names, name, is_kept) = match event {
                _ if refused.iter().any(|(at, _)| *at == position) => continue,
                Event::Pin {
                    topic,
                    channel,
                    pinned,
                } => (
                    &mut pins.pinned,
                    Name::find(topic, channel.as_deref()),
                    *pinned,
                ),
                Event::Declare {
                    topic,
                    channel,
                    declared,
                    ..
                } => (
                    &mut pins.declared,
                    Name::find(topic, channel.as_deref()),
                    *declared,
                ),
                _ => {
                    let deleted = deleted_name(event).filter(|_| requester != Requester::Client);
                    if let Some(name) = deleted.filter(|name| pins.keeps(*name)) {
                        self.report_violation(
                            "lost",
                            format!("{name:?}, which is pinned or declared"),
                        );
                    }
                    continue;
                }
            };
            if is_kept {
                names.insert(name);
            } else {
                names.remove(&name);
            }
        }
    }
}
