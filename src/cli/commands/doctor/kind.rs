//! Lists the kinds of findings. Their order is their rank, and their comments are the command's help. PURE.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

/// What a finding is about, the worst first. The names and the severities are a released interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    /// An endpoint does not respond.
    MemberSilent,
    /// A member reports a problem of its cluster.
    Cluster,
    /// The endpoints belong to different clusters, or their registries differ.
    MembersDiffer,
    /// An nsqd has a topic, but lacks one of its declared channels.
    ChannelGap,
    /// A declared topic or channel was deleted.
    DeclaredMissing,
    /// The members require a token for /channels, which nsqd cannot send.
    ChannelsRefused,
    /// nsqds may be unable to fetch channels from the address that a member announces.
    MemberAddress,
    /// Members cannot reach an nsqd to repair its channels.
    RepairFails,
    /// An nsqd has a topic for which the registry does not list it.
    TopicUnlisted,
    /// An nsqd is no longer listed, because all its members are down.
    Hidden,
    /// An nsqd is still listed, but connected to no reachable member.
    NoMember,
    /// Tombstones hide all nsqds of a topic.
    Tombstoned,
    /// The topic is unknown, or has no nsqd.
    NoSuchTopic,
    /// The name that an nsqd announces does not resolve on this machine.
    AddressUnknown,
    /// An nsqd announces a loopback or link-local address, which other machines cannot use.
    AddressUnusable,
    /// An nsqd does not accept connections from this machine.
    Unreachable,
    /// Another nsqd responds at the announced address.
    AnotherNsqd,
    /// Several nsqds may announce the same address.
    OneAddress,
    /// An nsqd cannot be identified through its HTTP port.
    HttpUnreachable,
    /// A member has other tokens, or lacks an allow-list or TLS. The lists are not compared.
    SecurityDiffers,
    /// An nsqd is connected to only one member. This is a warning, unless there are fewer than three voters or no repairs.
    OneMember,
    /// The members were started with different values of --initial-cluster.
    ListsDiffer,
    /// Two names differ only in case.
    NamesAlike,
    /// Some members are missing from --endpoints.
    MembersUnasked,
    /// Lookups hide a connected nsqd, because it has stopped sending PINGs.
    NoPings,
    /// An undeclared channel gets no messages, because none of its topic's nsqds has it.
    ChannelLeftover,
    /// An undeclared channel misses the messages of some of its topic's nsqds.
    ChannelIncomplete,
    /// A check could not run, so more may be wrong.
    Unchecked,
    /// An nsqd reports that its last write has failed, for example on a full disk.
    NsqdUnhealthy,
    /// A member has --repair-channels=off, although others repair channels.
    RepairsOff,
    /// An nsqd also uses an nsqlookupd, or a member of a separate cluster.
    OtherLookupd,
    /// A topic or channel is paused.
    Paused,
    /// A topic has messages, but no channel.
    NoChannel,
    /// A channel has messages, but no consumer.
    NoConsumer,
    /// An nsqd has a channel that the registry does not list for it.
    ChannelUnlisted,
    /// An nsqd has miscounted the messages of a queue after a crash.
    NegativeDepth,
    /// An nsqd still dials a lookupd that is no member, and does not respond or resolve.
    DeadLookupd,
    /// Topics of an nsqd are not listed yet, because members are creating their channels.
    RepairWaiting,
}

impl Kind {
    /// The kinds before this one are errors.
    const FIRST_WARNING: Kind = Kind::NoPings;

    /// Whether it makes the command fail.
    pub(super) fn is_error(self) -> bool {
        self < Kind::FIRST_WARNING
    }

    /// Returns a line of help for each of the selected kinds.
    pub(super) fn help(is_selected: impl Fn(Kind) -> bool) -> String {
        let line = |kind: &Kind| {
            let value = kind.to_possible_value().filter(|_| is_selected(*kind))?;
            Some(format!(
                "  {:19} {}.\n",
                value.get_name(),
                value.get_help()?
            ))
        };
        Kind::value_variants().iter().filter_map(line).collect()
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(formatter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_has_every_kind_under_the_name_that_findings_show() {
        for kind in Kind::value_variants() {
            let line = Kind::help(|other| other == *kind);
            assert!(
                line.starts_with(&format!("  {kind} ")) && !line.ends_with("..\n"),
                "{line}"
            );
        }
    }
}
