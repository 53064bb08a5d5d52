//! Defines the topics and channels of the simulated world.

use std::fmt;
use std::ops::Range;

use crate::display::format_name;

pub const TOPICS: [&str; 4] = ["a", "b", "c", "d#ephemeral"];
pub const CHANNELS: [&str; 2] = ["x", "y#ephemeral"];

const NAMES_PER_TOPIC: usize = 1 + CHANNELS.len();

/// Number of names.
pub const NAME_COUNT: usize = TOPICS.len() * NAMES_PER_TOPIC;

/// The index of a topic or channel. Channels follow their topic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name(pub usize);

impl Name {
    pub fn new(topic: usize, channel: Option<usize>) -> Self {
        Name(topic * NAMES_PER_TOPIC + channel.map_or(0, |channel| channel + 1))
    }

    pub fn find(topic: &str, channel: Option<&str>) -> Self {
        let index_of = |names: &[&str], name: &str| names.iter().position(|known| *known == name);
        let topic = index_of(&TOPICS, topic).expect("a topic of this world");
        let channel =
            channel.map(|name| index_of(&CHANNELS, name).expect("a channel of this world"));
        Name::new(topic, channel)
    }

    pub fn all() -> impl Iterator<Item = Name> {
        (0..NAME_COUNT).map(Name)
    }

    pub fn topic(self) -> Name {
        Name(self.0 - self.0 % NAMES_PER_TOPIC)
    }

    pub fn is_topic(self) -> bool {
        self.0.is_multiple_of(NAMES_PER_TOPIC)
    }

    /// Returns the name, and its channels if it is a topic.
    pub fn with_channels(self) -> Range<usize> {
        if self.is_topic() {
            self.0..self.0 + NAMES_PER_TOPIC
        } else {
            self.0..self.0 + 1
        }
    }

    pub fn topic_text(self) -> &'static str {
        TOPICS[self.0 / NAMES_PER_TOPIC]
    }

    pub fn channel_text(self) -> Option<&'static str> {
        (self.0 % NAMES_PER_TOPIC)
            .checked_sub(1)
            .map(|channel| CHANNELS[channel])
    }

    pub fn is_ephemeral(self) -> bool {
        let text = self.channel_text().unwrap_or(self.topic_text());
        text.ends_with("#ephemeral")
    }
}

impl fmt::Debug for Name {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&format_name(self.topic_text(), self.channel_text()))
    }
}
