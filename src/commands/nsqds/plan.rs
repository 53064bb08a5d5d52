//! Decides which lookupds each nsqd should have. PURE.

use std::collections::{BTreeMap, BTreeSet};

/// The members that can be assigned to nsqds: each member's name, and its `host:port` for nsqds.
pub(super) type Members = BTreeMap<String, String>;

/// The options of an update.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Wish {
    /// How many members each nsqd should have; `None` for all.
    pub(super) each: Option<usize>,
    /// Whether to drop addresses at which nothing responds.
    pub(super) replace: bool,
}

/// An nsqd with its lookupds.
#[derive(Debug, Clone, Default)]
pub(super) struct Nsqd {
    /// The members that it is connected to.
    pub(super) connected: BTreeSet<String>,
    /// Its configured list of lookupds.
    pub(super) list: Vec<Entry>,
}

impl Nsqd {
    fn lists(&self, member: &str) -> bool {
        self.list
            .iter()
            .any(|entry| entry.member.as_deref() == Some(member))
    }

    /// Whether the entries of this member are known well enough to be dropped.
    fn can_drop(&self, member: &str) -> bool {
        self.list
            .iter()
            .any(|entry| entry.member.as_deref() == Some(member) && !entry.is_uncertain)
    }

    /// Whether the member is in the nsqd's list, but the nsqd is not connected to it.
    fn misses(&self, member: &str) -> bool {
        self.lists(member) && !self.connected.contains(member)
    }
}

/// A lookupd in the list of an nsqd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) address: String,
    /// The member at this address, if it is known.
    pub(super) member: Option<String>,
    /// Whether nothing responds at this address.
    pub(super) is_gone: bool,
    /// Whether the address may resolve differently for the nsqd than for this command. Such an entry is never dropped.
    pub(super) is_uncertain: bool,
}

/// What changes in the list of an nsqd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Change {
    /// The names of new members.
    pub(super) added: Vec<String>,
    /// The addresses that are dropped.
    pub(super) dropped: Vec<String>,
    /// The members that it must be connected to before anything is dropped.
    pub(super) kept: Vec<String>,
}

impl Change {
    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty() && self.dropped.is_empty()
    }
}

/// Plans the change of each nsqd, in the same order. `other_connections` has a member's name for each connection of the
/// nsqds that are not being changed.
pub(super) fn plan(members: &Members, nsqds: &[Nsqd], busy: &[String], wish: Wish) -> Vec<Change> {
    let count = |name| busy.iter().filter(|other| *other == name).count();
    let mut load: Load<'_> = members.keys().map(|name| (&**name, count(name))).collect();
    let mut chosen = Vec::new();
    for nsqd in nsqds {
        let mut candidates: Vec<&str> = load.keys().copied().collect();
        candidates.sort_by_key(|name| {
            (
                !nsqd.connected.contains(*name),
                nsqd.misses(name),
                // A member that cannot be dropped stays anyway, so it should count.
                nsqd.can_drop(name),
                load.get(name),
            )
        });
        candidates.truncate(wish.each.unwrap_or(members.len()));
        for name in &candidates {
            *load.entry(name).or_default() += 1;
        }
        chosen.push(BTreeSet::from_iter(candidates));
    }
    // Each move reduces the difference between the loads of two members, so the loop terminates.
    while chosen
        .iter_mut()
        .zip(nsqds)
        .any(|(chosen, nsqd)| relieve(nsqd, chosen, &mut load).is_some())
    {}
    chosen
        .iter()
        .zip(nsqds)
        .map(|(chosen, nsqd)| change(chosen, nsqd, wish))
        .collect()
}

/// The number of nsqds of each member.
type Load<'a> = BTreeMap<&'a str, usize>;

/// Replaces the busiest member of an nsqd with the least busy other member; `None` if that would not improve the
/// balance.
fn relieve<'a>(nsqd: &Nsqd, chosen: &mut BTreeSet<&'a str>, load: &mut Load<'a>) -> Option<()> {
    let members = || load.iter().map(|(name, nsqds)| (*nsqds, *name));
    // Only a member that is recognized in the list can be dropped from it.
    let can_go = |name: &str| {
        chosen.contains(name) && (nsqd.can_drop(name) || !nsqd.connected.contains(name))
    };
    let can_come = |name: &str| !chosen.contains(name) && !nsqd.misses(name);
    let (most, from) = members().filter(|(_, name)| can_go(name)).max()?;
    let (least, to) = members().filter(|(_, name)| can_come(name)).min()?;
    (most > least + 1).then(|| {
        chosen.remove(from);
        chosen.insert(to);
        load.extend([(from, most - 1), (to, least + 1)]);
    })
}

fn change(chosen: &BTreeSet<&str>, nsqd: &Nsqd, wish: Wish) -> Change {
    let missing = chosen
        .iter()
        .filter(|name| !nsqd.connected.contains(**name) && !nsqd.lists(name));
    // Unless every connection matches an entry, an address that is unreachable from here may work for the nsqd.
    let is_understood = nsqd.connected.iter().all(|name| nsqd.lists(name));
    let is_surplus = |entry: &&Entry| match &entry.member {
        _ if entry.is_uncertain || chosen.is_empty() => false,
        Some(member) => wish.each.is_some() && !chosen.contains(member.as_str()),
        None => wish.replace && entry.is_gone && is_understood,
    };
    Change {
        added: missing.map(ToString::to_string).collect(),
        dropped: nsqd
            .list
            .iter()
            .filter(is_surplus)
            .map(|entry| entry.address.clone())
            .collect(),
        kept: chosen.iter().map(ToString::to_string).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(names: &[&str]) -> Members {
        let member = |name: &&str| (name.to_string(), address(name));
        names.iter().map(member).collect()
    }

    fn address(name: &str) -> String {
        format!("{name}:4160")
    }

    /// An nsqd that is connected to all of its lookupds. Those in capital letters are gone.
    fn nsqd(names: &[&str]) -> Nsqd {
        let is_gone = |name: &str| name.chars().all(char::is_uppercase);
        let entry = |name: &&str| Entry {
            address: address(name),
            member: (!is_gone(name)).then(|| name.to_string()),
            is_gone: is_gone(name),
            is_uncertain: false,
        };
        let connected = names.iter().filter(|name| !is_gone(name));
        Nsqd {
            connected: connected.map(ToString::to_string).collect(),
            list: names.iter().map(entry).collect(),
        }
    }

    fn shown(changes: &[Change]) -> Vec<String> {
        let shown = |change: &Change| {
            let added = change.added.iter().map(|name| format!("+{name}"));
            let dropped = change.dropped.iter().map(|address| format!("-{address}"));
            added.chain(dropped).collect::<Vec<_>>().join(" ")
        };
        changes.iter().map(shown).collect()
    }

    #[test]
    fn missing_members_are_added_and_dead_addresses_dropped() {
        let all = members(&["a", "b", "c"]);
        let mut unnamed = nsqd(&["a", "b", "c"]);
        // Under another name, such as an IP address.
        unnamed.list[1].member = None;
        let nsqds = [nsqd(&["a", "X"]), nsqd(&["a", "b", "c"]), unnamed];
        let replace = |replace| Wish {
            each: None,
            replace,
        };
        assert_eq!(
            shown(&plan(&all, &nsqds, &[], replace(false))),
            ["+b +c", "", ""]
        );
        assert_eq!(
            shown(&plan(&all, &nsqds, &[], replace(true))),
            ["+b +c -X:4160", "", ""]
        );
    }

    #[test]
    fn addresses_that_only_the_nsqd_understands_are_kept() {
        let mut foreign = nsqd(&["a", "b"]);
        for entry in &mut foreign.list {
            (entry.member, entry.is_gone) = (None, true);
        }
        let wish = Wish {
            each: None,
            replace: true,
        };
        assert_eq!(
            shown(&plan(&members(&["a", "b"]), &[foreign], &[], wish)),
            [""]
        );
    }

    #[test]
    fn uncertain_entries_are_kept_and_count_as_members() {
        let all = members(&["a", "b", "c"]);
        let wish = |each| Wish {
            each: Some(each),
            replace: true,
        };
        let mut shared_name = nsqd(&["b"]);
        (shared_name.list[0].member, shared_name.list[0].is_uncertain) = (None, true);
        let mut two_addresses = nsqd(&["a", "b"]);
        two_addresses.list[1].is_uncertain = true;
        for (nsqd, each, expected) in [
            (&shared_name, 1, ""),
            (&shared_name, 2, "+a"),
            (&two_addresses, 1, "-a:4160"),
        ] {
            let changes = plan(&all, std::slice::from_ref(nsqd), &[], wish(each));
            assert_eq!(shown(&changes), [expected]);
        }
    }

    #[test]
    fn a_member_that_does_not_answer_its_nsqd_is_not_added_again() {
        let mut cut = nsqd(&["a", "b"]);
        cut.connected.remove("b");
        assert_eq!(
            shown(&plan(&members(&["a", "b"]), &[cut], &[], Wish::default())),
            [""]
        );
    }

    #[test]
    fn nsqds_are_spread_evenly_and_keep_what_they_have() {
        let all = members(&["a", "b", "c", "d", "e"]);
        let nsqds = vec![nsqd(&["a", "b", "c"]); 10];
        let wish = Wish {
            each: Some(2),
            replace: false,
        };
        let changes = plan(&all, &nsqds, &[], wish);
        let mut has: BTreeMap<String, usize> = BTreeMap::new();
        for (change, nsqd) in changes.iter().zip(&nsqds) {
            let kept = nsqd
                .connected
                .iter()
                .filter(|name| !change.dropped.contains(&address(name)));
            let of_one: Vec<&String> = kept.chain(&change.added).collect();
            assert_eq!(of_one.len(), 2, "{change:?}");
            for name in of_one {
                *has.entry(name.clone()).or_default() += 1;
            }
        }
        assert_eq!(has.values().copied().collect::<Vec<_>>(), [4; 5]);
        let settled = plan(&members(&["a", "b", "c"]), &[nsqd(&["b", "c"])], &[], wish);
        assert_eq!(shown(&settled), [""]);
    }

    #[test]
    fn a_new_member_gets_its_share_also_of_nsqds_that_are_named_one_by_one() {
        let (all, old) = (members(&["a", "b", "c"]), nsqd(&["a", "b"]));
        let wish = Wish {
            each: Some(2),
            replace: false,
        };
        let changes = plan(&all, &vec![old.clone(); 9], &[], wish);
        for name in all.keys() {
            let nsqds = changes.iter().filter(|change| change.kept.contains(name));
            assert_eq!(nsqds.count(), 6, "{name}");
        }
        let busy = ["a".into(), "b".into()];
        assert_eq!(shown(&plan(&all, &[old], &busy, wish)), ["+c -b:4160"]);
    }

    #[test]
    fn no_move_is_planned_that_cannot_be_made() {
        let (all, busy) = (members(&["a", "b"]), ["a".into()]);
        let wish = Wish {
            each: Some(1),
            replace: false,
        };
        let (mut cut, mut unnamed) = (nsqd(&["a", "b"]), nsqd(&["a"]));
        cut.connected.remove("b");
        unnamed.list[0].member = None;
        assert_eq!(
            shown(&plan(&all, &[cut, unnamed], &busy, wish)),
            ["-b:4160", ""]
        );
    }

    #[test]
    fn without_members_nothing_changes() {
        assert_eq!(
            shown(&plan(
                &Members::new(),
                &[nsqd(&["a"])],
                &[],
                Wish::default()
            )),
            [""]
        );
    }
}
