//! Decides which lookupds each nsqd should have. PURE.

use std::collections::{BTreeMap, BTreeSet};

use crate::cli::fleet::lookupds::{AssignableMembers, LookupdEntry, lacks_member};

/// Why an entry stays in an nsqd's list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepReason {
    /// The command cannot tell which lookupd the nsqd reaches there.
    UnknownTarget,
    /// The address is unreachable from here, but the nsqd has a connection that matches none of its entries.
    MayLeadToMember,
    /// The address is no member's, but accepts connections. It can belong to an nsqlookupd, to a load balancer, or to a
    /// removed member whose process has not exited yet.
    AcceptsConnections,
}

/// The options of an update.
#[derive(Debug, Clone, Copy)]
pub(super) struct PlanOptions<'a> {
    /// How many members each nsqd should have; `None` for all.
    pub(super) members_per_nsqd: Option<usize>,
    /// Whether to drop addresses at which nothing responds.
    pub(super) drop_unreachable: bool,
    /// Addresses that the user has named, and that are dropped wherever they lead, unless that is a member.
    pub(super) addresses_to_drop: &'a [String],
}

impl PlanOptions<'_> {
    /// Whether the user has named this entry, and it may be dropped.
    fn is_named(&self, entry: &LookupdEntry) -> bool {
        entry.member.is_none() && self.addresses_to_drop.contains(&entry.address)
    }

    /// Why this entry stays in the nsqd's list, if the user may expect it to be dropped.
    pub(super) fn reason_to_keep(
        &self,
        entry: &LookupdEntry,
        nsqd: &NsqdState,
    ) -> Option<KeepReason> {
        let has_too_many = self
            .members_per_nsqd
            .is_some_and(|count| nsqd.lookupds.len() > count);
        let is_replace_candidate = self.drop_unreachable && entry.member.is_none();
        if self.is_named(entry) {
            None
        } else if entry.is_uncertain {
            (has_too_many || is_replace_candidate).then_some(KeepReason::UnknownTarget)
        } else if !is_replace_candidate || nsqd.is_dead(entry) {
            None
        } else if entry.is_unreachable {
            Some(KeepReason::MayLeadToMember)
        } else {
            Some(KeepReason::AcceptsConnections)
        }
    }
}

/// An nsqd with its lookupds.
#[derive(Debug, Clone, Default)]
pub(super) struct NsqdState {
    /// The members that it is connected to.
    pub(super) connected: BTreeSet<String>,
    /// Its configured list of lookupds.
    pub(super) lookupds: Vec<LookupdEntry>,
}

impl NsqdState {
    fn entries_of(&self, member: &str) -> impl Iterator<Item = &LookupdEntry> {
        let entries = self.lookupds.iter();
        entries.filter(move |entry| entry.member.as_deref() == Some(member))
    }

    fn has_in_list(&self, member: &str) -> bool {
        self.entries_of(member).next().is_some()
    }

    /// Whether this entry leads nowhere, also for the nsqd.
    fn is_dead(&self, entry: &LookupdEntry) -> bool {
        // Unless every connection matches an entry, an address that is unreachable from here may work for the nsqd.
        entry.is_unreachable && self.connected.iter().all(|name| self.has_in_list(name))
    }

    /// Whether the entries of this member are known well enough to be dropped.
    fn can_drop(&self, member: &str) -> bool {
        self.entries_of(member).any(|entry| !entry.is_uncertain)
    }

    /// Whether the member is in the nsqd's list, but the nsqd is not connected to it.
    fn is_disconnected_from(&self, member: &str) -> bool {
        self.has_in_list(member) && !self.connected.contains(member)
    }
}

/// What changes in the list of an nsqd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ListChange {
    /// The names of new members.
    pub(super) added: Vec<String>,
    /// The addresses that are dropped.
    pub(super) dropped: Vec<String>,
    /// The members that it must be connected to before anything is dropped.
    pub(super) kept: Vec<String>,
}

impl ListChange {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.dropped.is_empty()
    }
}

/// Plans the change of each nsqd, in the same order. `other_connections` has a member's name for each connection of the
/// nsqds that are not being changed.
pub(super) fn plan_changes(
    members: &AssignableMembers,
    nsqds: &[NsqdState],
    other_connections: &[String],
    options: PlanOptions<'_>,
) -> Vec<ListChange> {
    let count = |name| other_connections.iter().filter(|it| *it == name).count();
    let mut load: MemberLoad<'_> = members.keys().map(|name| (&**name, count(name))).collect();
    let mut chosen = Vec::new();
    for nsqd in nsqds {
        let mut candidates: Vec<&str> = load.keys().copied().collect();
        candidates.sort_by_key(|name| {
            (
                !nsqd.connected.contains(*name),
                nsqd.is_disconnected_from(name),
                // A member that cannot be dropped stays anyway, so it should count.
                nsqd.can_drop(name),
                load.get(name),
            )
        });
        candidates.truncate(options.members_per_nsqd.unwrap_or(members.len()));
        for name in &candidates {
            *load.entry(name).or_default() += 1;
        }
        chosen.push(candidates.into_iter().collect::<BTreeSet<_>>());
    }
    // Each move reduces the difference between the loads of two members, so the loop terminates.
    while chosen
        .iter_mut()
        .zip(nsqds)
        .any(|(chosen, nsqd)| rebalance_once(nsqd, chosen, &mut load).is_some())
    {}
    chosen
        .iter()
        .zip(nsqds)
        .map(|(chosen, nsqd)| change_for(chosen, nsqd, options))
        .collect()
}

/// The number of nsqds of each member.
type MemberLoad<'a> = BTreeMap<&'a str, usize>;

/// Replaces the busiest member of an nsqd with the least busy other member; `None` if that would not improve the
/// balance.
fn rebalance_once<'a>(
    nsqd: &NsqdState,
    chosen: &mut BTreeSet<&'a str>,
    load: &mut MemberLoad<'a>,
) -> Option<()> {
    let members = || load.iter().map(|(name, nsqds)| (*nsqds, *name));
    // Only a member that is recognized in the list can be dropped from it.
    let can_remove = |name: &str| {
        chosen.contains(name) && (nsqd.can_drop(name) || !nsqd.connected.contains(name))
    };
    let can_add = |name: &str| !chosen.contains(name) && !nsqd.is_disconnected_from(name);
    let (max_load, from) = members().filter(|(_, name)| can_remove(name)).max()?;
    let (min_load, to) = members().filter(|(_, name)| can_add(name)).min()?;
    (max_load > min_load + 1).then(|| {
        chosen.remove(from);
        chosen.insert(to);
        load.extend([(from, max_load - 1), (to, min_load + 1)]);
    })
}

fn change_for(chosen: &BTreeSet<&str>, nsqd: &NsqdState, options: PlanOptions<'_>) -> ListChange {
    let missing = chosen
        .iter()
        .filter(|name| lacks_member(name, &nsqd.connected, &nsqd.lookupds));
    let is_surplus = |entry: &&LookupdEntry| match &entry.member {
        _ if chosen.is_empty() => false,
        _ if options.is_named(entry) => true,
        _ if entry.is_uncertain => false,
        Some(member) => options.members_per_nsqd.is_some() && !chosen.contains(member.as_str()),
        None => options.drop_unreachable && nsqd.is_dead(entry),
    };
    let surplus = nsqd.lookupds.iter().filter(is_surplus);
    ListChange {
        added: missing.map(ToString::to_string).collect(),
        dropped: surplus.map(|entry| entry.address.clone()).collect(),
        kept: chosen.iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(name: &str) -> String {
        format!("{name}:4160")
    }

    /// An nsqd that is connected to all of its lookupds. Those in capital letters are gone.
    fn nsqd(names: &[&str]) -> NsqdState {
        let is_gone = |name: &str| name.chars().all(char::is_uppercase);
        let entry = |name: &&str| LookupdEntry {
            address: address(name),
            member: (!is_gone(name)).then(|| name.to_string()),
            is_unreachable: is_gone(name),
            ..LookupdEntry::default()
        };
        let connected = names.iter().filter(|name| !is_gone(name));
        NsqdState {
            connected: connected.map(ToString::to_string).collect(),
            lookupds: names.iter().map(entry).collect(),
        }
    }

    /// One member for each letter.
    fn members(letters: &str) -> AssignableMembers {
        let names = letters.chars().map(String::from);
        names.map(|name| (name.clone(), address(&name))).collect()
    }

    fn options(members_per_nsqd: Option<usize>, drop_unreachable: bool) -> PlanOptions<'static> {
        PlanOptions {
            members_per_nsqd,
            drop_unreachable,
            addresses_to_drop: &[],
        }
    }

    /// The planned change of each nsqd, as text. The other nsqds have one connection to each member in `busy`.
    fn plan(
        letters: &str,
        nsqds: &[NsqdState],
        busy: &str,
        options: PlanOptions<'_>,
    ) -> Vec<String> {
        let other_connections: Vec<String> = members(busy).into_keys().collect();
        let changes = plan_changes(&members(letters), nsqds, &other_connections, options);
        let shown = |change: &ListChange| {
            let added = change.added.iter().map(|name| format!("+{name}"));
            let dropped = change.dropped.iter().map(|address| format!("-{address}"));
            added.chain(dropped).collect::<Vec<_>>().join(" ")
        };
        changes.iter().map(shown).collect()
    }

    #[test]
    fn missing_members_are_added_and_dead_addresses_dropped() {
        let mut unnamed = nsqd(&["a", "b", "c"]);
        // Under another name, such as an IP address.
        unnamed.lookupds[1].member = None;
        let nsqds = [nsqd(&["a", "X"]), nsqd(&["a", "b", "c"]), unnamed];
        for (drop_unreachable, first) in [(false, "+b +c"), (true, "+b +c -X:4160")] {
            let changes = plan("abc", &nsqds, "", options(None, drop_unreachable));
            assert_eq!(changes, [first, "", ""]);
        }
    }

    #[test]
    fn addresses_that_only_the_nsqd_can_reach_are_kept() {
        let mut foreign = nsqd(&["a", "b"]);
        for entry in &mut foreign.lookupds {
            (entry.member, entry.is_unreachable) = (None, true);
        }
        assert_eq!(plan("ab", &[foreign], "", options(None, true)), [""]);
    }

    #[test]
    fn each_foreign_address_is_either_dropped_or_kept_for_a_reason() {
        let dead = nsqd(&["a", "X"]);
        let mut alive = dead.clone();
        alive.lookupds[1].is_unreachable = false;
        let mut uncertain = alive.clone();
        uncertain.lookupds[1].is_uncertain = true;
        let mut with_unmatched_connection = dead.clone();
        with_unmatched_connection.connected.insert("b".into());
        let (add_only, replace) = (options(None, false), options(None, true));
        let drop = PlanOptions {
            addresses_to_drop: &[address("X")],
            ..replace
        };
        for (nsqd, reason) in [
            (dead, None),
            (alive, Some(KeepReason::AcceptsConnections)),
            (uncertain, Some(KeepReason::UnknownTarget)),
            (with_unmatched_connection, Some(KeepReason::MayLeadToMember)),
        ] {
            let (member, foreign) = (&nsqd.lookupds[0], &nsqd.lookupds[1]);
            assert_eq!(replace.reason_to_keep(foreign, &nsqd), reason, "{nsqd:?}");
            let change = change_for(&BTreeSet::from(["a"]), &nsqd, replace);
            assert_eq!(change.dropped.is_empty(), reason.is_some(), "{nsqd:?}");
            assert_eq!(replace.reason_to_keep(member, &nsqd), None);
            assert_eq!(add_only.reason_to_keep(foreign, &nsqd), None);
            assert_eq!(drop.reason_to_keep(foreign, &nsqd), None);
            // A limit on the members drops no foreign address, but an uncertain one may be a member's.
            let limited = options(Some(1), false).reason_to_keep(foreign, &nsqd);
            assert_eq!(limited, reason.filter(|_| foreign.is_uncertain), "{nsqd:?}");
        }
    }

    #[test]
    fn uncertain_entries_are_kept_and_count_as_members() {
        let mut shared_name = nsqd(&["b"]);
        shared_name.lookupds[0].member = None;
        shared_name.lookupds[0].is_uncertain = true;
        let mut two_addresses = nsqd(&["a", "b"]);
        two_addresses.lookupds[1].is_uncertain = true;
        for (nsqd, each, expected) in [
            (shared_name.clone(), 1, ""),
            (shared_name, 2, "+a"),
            (two_addresses, 1, "-a:4160"),
        ] {
            let changes = plan("abc", &[nsqd], "", options(Some(each), true));
            assert_eq!(changes, [expected]);
        }
    }

    #[test]
    fn a_listed_but_disconnected_member_is_not_added_again() {
        let mut disconnected = nsqd(&["a", "b"]);
        disconnected.connected.remove("b");
        assert_eq!(plan("ab", &[disconnected], "", options(None, false)), [""]);
    }

    #[test]
    fn nsqds_are_spread_evenly_and_keep_what_they_have() {
        let nsqds = vec![nsqd(&["a", "b", "c"]); 10];
        let options = options(Some(2), false);
        let changes = plan_changes(&members("abcde"), &nsqds, &[], options);
        let mut load: BTreeMap<String, usize> = BTreeMap::new();
        for (change, nsqd) in changes.iter().zip(&nsqds) {
            let connected = nsqd.connected.iter();
            let kept = connected.filter(|name| !change.dropped.contains(&address(name)));
            let assigned: Vec<&String> = kept.chain(&change.added).collect();
            assert_eq!(assigned.len(), 2, "{change:?}");
            for name in assigned {
                *load.entry(name.clone()).or_default() += 1;
            }
        }
        assert_eq!(load.values().copied().collect::<Vec<_>>(), [4; 5]);
        assert_eq!(plan("abc", &[nsqd(&["b", "c"])], "", options), [""]);
    }

    #[test]
    fn a_new_member_gets_its_share_even_if_nsqds_are_updated_individually() {
        let all = members("abc");
        let old = nsqd(&["a", "b"]);
        let options = options(Some(2), false);
        let changes = plan_changes(&all, &vec![old.clone(); 9], &[], options);
        for name in all.keys() {
            let nsqds = changes.iter().filter(|change| change.kept.contains(name));
            assert_eq!(nsqds.count(), 6, "{name}");
        }
        assert_eq!(plan("abc", &[old], "ab", options), ["+c -b:4160"]);
    }

    #[test]
    fn impossible_moves_are_not_planned() {
        let mut disconnected = nsqd(&["a", "b"]);
        let mut unnamed = nsqd(&["a"]);
        disconnected.connected.remove("b");
        unnamed.lookupds[0].member = None;
        let changes = plan("ab", &[disconnected, unnamed], "a", options(Some(1), false));
        assert_eq!(changes, ["-b:4160", ""]);
    }

    #[test]
    fn without_members_nothing_changes() {
        assert_eq!(plan("", &[nsqd(&["a"])], "", options(None, false)), [""]);
    }
}
