//! Compares the registry with a naive model under random events: it must list the same, equal the
//! registry that a restart would load, and ignore repeated and late batches.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use proptest::prelude::*;
use raftlookupd_storage::event::Proposal;
use raftlookupd_storage::history::Action;
use raftlookupd_storage::registry::db::{
    HistoryFilter, ProposalApplier, QueryContext, RegistrationDb, SharedRegistrationKey,
    StrandedScan,
};
use raftlookupd_storage::registry::values::{ProducerId, is_ephemeral};
use raftlookupd_test_kit::sample;

use crate::model::{CHANNELS, CONTEXT, HOSTS, MEMBERS, Model, Name, Step, TOPICS, steps};
use crate::registration_db::fixture::{self, Fixture, assert_reloads, leader_proposal, producer};

/// An empty registry that keeps a history.
fn registry() -> RegistrationDb {
    Fixture::with_history().db
}

/// Applies a step to the model and to the registry.
fn apply(model: &mut Model, db: &mut RegistrationDb, step: Step) {
    if let Some(proposal) = model.step(step) {
        db.apply(&proposal).unwrap();
    }
}

/// Sets a tombstone, which the model does not know.
fn tombstone(topic: usize, host: usize, at: u64) -> Proposal {
    let node = format!("{}:4151", HOSTS[host]);
    leader_proposal(vec![fixture::tombstone(TOPICS[topic], &node, at)])
}

/// Creates 64 channels in each topic that nothing else uses.
fn other_channels() -> Proposal {
    let create =
        |topic: &str, number: usize| fixture::create(topic, Some(&format!("other-{number}")));
    let events = TOPICS
        .into_iter()
        .flat_map(|topic| (0..64).map(move |number| create(topic, number)));
    leader_proposal(events.collect())
}

fn as_name((topic, channel): &SharedRegistrationKey) -> fixture::Name<'_> {
    (topic, channel.as_deref())
}

/// The entry that the history should have for the names that a step has created or deleted.
fn expected_entry(
    step: Step,
    before: &BTreeSet<Name>,
    after: &BTreeSet<Name>,
) -> Option<(Action, Name)> {
    if matches!(step, Step::Delete(_)) {
        return Some((Action::Deleted, *before.difference(after).next()?));
    }
    let is_persistent =
        |(topic, channel): &&Name| !is_ephemeral(topic) && !channel.is_some_and(is_ephemeral);
    let last = after.difference(before).filter(is_persistent).last()?;
    Some((Action::Created, *last))
}

fn assert_equals(model: &Model, db: &RegistrationDb) {
    for topic in TOPICS {
        let channels: Option<Vec<&str>> = db.channels(topic).map(Iterator::collect);
        let expected: Vec<&str> = CHANNELS
            .into_iter()
            .filter(|channel| model.listed.contains(&(topic, Some(*channel))))
            .collect();
        let listed = model.listed.contains(&(topic, None));
        assert_eq!(channels, listed.then_some(expected), "channels of {topic}");
        let producers: Option<BTreeSet<&str>> = db
            .producers(topic, CONTEXT)
            .map(|found| found.map(|view| &*view.id.broadcast_address).collect());
        let expected = listed.then(|| model.producers(topic));
        assert_eq!(producers, expected, "producers of {topic}");
    }
    assert_eq!(db.totals().claims, model.claims.len());
    assert_eq!(db.totals().attachments, model.attachments.len());
    let channels = model.listed.iter().filter(|(_, channel)| channel.is_some());
    assert_eq!(db.totals().channels, channels.count());
}

/// Explanations must agree with lookups about every producer, at any time.
fn assert_explained(db: &RegistrationDb) {
    for (topic, now) in TOPICS.into_iter().flat_map(|topic| {
        let times = [0, 30_000, 50_000, 100_000, 1_000_000];
        times.map(|now| (topic, now))
    }) {
        let context = QueryContext {
            now,
            away_timeout_ms: 20_000,
            ..CONTEXT
        };
        let listed: Option<Vec<ProducerId>> = db
            .producers(topic, context)
            .map(|found| found.map(|view| view.id.clone()).collect());
        for producer in HOSTS.map(producer) {
            let explained = db
                .explain(topic, &producer, context)
                .map(|explanation| explanation.listed);
            let expected = listed.as_ref().map(|listed| listed.contains(&producer));
            assert_eq!(explained, expected, "{producer:?} of {topic} at {now}");
        }
        let mut claimants = db
            .claimants_after(topic, None, usize::MAX)
            .unwrap_or_default()
            .0;
        claimants.sort_unstable();
        claimants.dedup();
        let mut explained: Vec<ProducerId> = db
            .explain_claimants(topic, &claimants, context)
            .into_iter()
            .filter(|one| one.listed)
            .map(|one| one.producer)
            .collect();
        // Only a lookup puts the connected nsqds first.
        let mut listed = listed.unwrap_or_default();
        listed.sort();
        explained.sort();
        assert_eq!(explained, listed, "{topic} at {now}");
    }
}

/// The query must find exactly the nsqds whose members are all away, and call those hidden that lookups omit.
fn assert_stranded(model: &Model, db: &RegistrationDb, context: QueryContext) {
    let found = StrandedScan::default().step(db, context).unwrap();
    let (nodes, _) = db.nodes_after(None, context, 100);
    let (listed, hidden): (Vec<_>, Vec<_>) = HOSTS
        .into_iter()
        .filter(|host| model.is_stranded(host))
        .partition(|host| nodes.iter().any(|node| node.producer.id == producer(host)));
    for (group, expected) in [(&found.listed, &listed), (&found.hidden, &hidden)] {
        let mut hosts = Vec::from_iter(group.examples.iter().map(|id| &*id.broadcast_address));
        hosts.sort_unstable();
        assert_eq!((&hosts, group.count), (expected, expected.len()));
        for member in MEMBERS {
            let is_attached = |host: &&&str| model.attachments.contains_key(&(**host, member));
            assert_eq!(
                group.count_at(member),
                expected.iter().filter(is_attached).count()
            );
        }
    }
    for topic in TOPICS {
        for view in db.producers(topic, context).into_iter().flatten() {
            assert!(
                !found.hidden.examples.contains(view.id),
                "{topic} lists {view:?}"
            );
        }
    }
}

/// Compares the recorded claims of each member, in pages of any size.
fn assert_recorded(model: &Model, db: &RegistrationDb) {
    for (host, member) in model.attachments.keys() {
        let producer = producer(host);
        let expected = model.claims_of(host, *member);
        for (topic, channel) in &expected {
            assert!(db.is_claim_recorded(*member, &producer, topic, *channel));
        }
        for limit in [1, 2, 7] {
            let mut found: Vec<SharedRegistrationKey> = Vec::new();
            loop {
                let page = db.recorded_claims_after(*member, &producer, found.last(), limit);
                assert!(page.len() <= limit);
                if page.is_empty() {
                    break;
                }
                found.extend(page);
            }
            let found: Vec<_> = found.iter().map(as_name).collect();
            assert_eq!(found, expected, "{limit} at a time");
        }
    }
}

/// What lookups of a topic return.
fn lookup_result(db: &RegistrationDb, topic: &str, context: QueryContext) -> String {
    let channels: Option<Vec<&str>> = db.channels(topic).map(Iterator::collect);
    let producers: Option<Vec<_>> = db.producers(topic, context).map(Iterator::collect);
    format!("{channels:?} {producers:?}")
}

/// Applies a proposal, and checks that every watcher of something that changed is woken.
fn apply_watched(db: &mut RegistrationDb, proposal: &Proposal, context: QueryContext) {
    let watch = |names: &[&'static str]| -> HashMap<Arc<str>, &'static str> {
        names.iter().map(|name| (Arc::from(*name), *name)).collect()
    };
    // The search goes through the watched topics or through the nsqd's, whichever are fewer.
    let watched = [watch(&TOPICS), watch(&TOPICS[..1]), watch(&TOPICS[1..2])];
    let mut applier = ProposalApplier::new(proposal, None);
    loop {
        let before = TOPICS.map(|topic| lookup_result(db, topic, context));
        let listed: Vec<String> = db.topics().map(String::from).collect();
        let revision = db.revision();
        let step = applier.step(db).unwrap();
        for (topic, before) in TOPICS.into_iter().zip(&before) {
            let is_revised = db.topic_revision(topic) > revision;
            let same = lookup_result(db, topic, context) == *before;
            assert!(
                same || is_revised,
                "{topic} kept its revision: {proposal:?}"
            );
        }
        for watched in &watched {
            let mut woken = BTreeSet::new();
            db.for_each_affected_watcher(&step.changes, &step.invalidations, watched, |topic| {
                woken.insert(*topic);
            });
            for (topic, before) in TOPICS.into_iter().zip(&before) {
                let changed = lookup_result(db, topic, context) != *before;
                let missed = changed && watched.contains_key(topic) && !woken.contains(topic);
                assert!(!missed, "{topic} changed from {before}: {proposal:?}");
            }
        }
        let same = db.topics().eq(listed.iter().map(String::as_str));
        assert!(same || db.changes_topic_list(&step.changes), "{proposal:?}");
        if step.is_last {
            return;
        }
    }
}

/// Lookups must stay the same until the announced time.
fn assert_expiry(db: &RegistrationDb, topic: &str, context: QueryContext) {
    let next = db.next_expiry(topic, context).unwrap_or(u64::MAX);
    assert!(next > context.now);
    let now = lookup_result(db, topic, context);
    for at in [context.now + 1_000, context.now + 30_000, next - 1] {
        let then = QueryContext { now: at, ..context };
        let same = at >= next || lookup_result(db, topic, then) == now;
        assert!(
            same,
            "{topic} changes between {} and {at}, not at {next}",
            context.now
        );
    }
}

proptest! {

    #[test]
    fn the_registry_lists_what_the_model_lists(steps in steps()) {
        let mut model = Model::default();
        let mut db = registry();
        for step in steps {
            apply(&mut model, &mut db, step);
            assert_equals(&model, &db);
        }
        assert_reloads(&db);
        assert_recorded(&model, &db);
    }

    /// A topic's first 64 channels are stored in another way than the rest.
    #[test]
    fn claims_are_the_same_in_topics_with_many_channels(steps in steps()) {
        let mut model = Model::default();
        let mut db = registry();
        db.apply(&other_channels()).unwrap();
        for step in steps {
            apply(&mut model, &mut db, step);
            assert_eq!(db.totals().claims, model.claims.len());
        }
        assert_reloads(&db);
        assert_recorded(&model, &db);
    }

    #[test]
    fn the_history_records_what_was_created_and_deleted(steps in steps()) {
        let mut model = Model::default();
        let mut db = registry();
        for step in steps {
            let before = model.listed.clone();
            let (_, known) = db.history(&HistoryFilter::default(), 1);
            apply(&mut model, &mut db, step);
            let filter = HistoryFilter {
                after: Some(known),
                ..HistoryFilter::default()
            };
            let (found, _) = db.history(&filter, usize::MAX);
            let found = found.iter().map(|(_, entry)| entry);
            let found = found.filter(|entry| matches!(entry.action, Action::Created | Action::Deleted));
            let found: Vec<_> = found
                .map(|entry| (entry.action, (entry.topic.as_deref().unwrap(), entry.channel.as_deref())))
                .collect();
            let expected = expected_entry(step, &before, &model.listed);
            prop_assert_eq!(found, Vec::from_iter(expected), "{:?}", step);
        }
        assert_reloads(&db);
    }

    #[test]
    fn exactly_the_expired_items_are_found(steps in steps()) {
        let mut model = Model::default();
        let mut db = registry();
        for step in steps {
            apply(&mut model, &mut db, step);
            let (found, _) = db.expirable_producers(None, usize::MAX);
            let hosts = found.iter().map(|(producer, _)| &*producer.broadcast_address);
            prop_assert_eq!(BTreeSet::from_iter(hosts), model.expirable());
            let (found, _) = db.expirable_names(None, usize::MAX);
            let names = found.iter().map(|found| (&*found.producer.broadcast_address, as_name(&found.name)));
            prop_assert_eq!(BTreeSet::from_iter(names), model.expirable_names());
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / sample::count(8, 1)))]

    #[test]
    fn repeated_and_late_batches_change_nothing_sampled(
        steps in steps(),
        repeats in proptest::collection::vec((any::<prop::sample::Index>(), 1..4usize), 0..40),
    ) {
        let mut model = Model::default();
        let proposals: Vec<Proposal> = steps
            .into_iter()
            .filter_map(|step| model.step(step))
            .collect();
        let batches = |index: usize| Proposal {
            batches: proposals[index].batches.clone(),
            leader_events: Vec::new(),
        };
        let mut once = registry();
        for proposal in &proposals {
            once.apply(proposal).unwrap();
        }
        // The same, with batches repeated at once or later.
        let mut again = registry();
        for (position, proposal) in proposals.iter().enumerate() {
            again.apply(proposal).unwrap();
            for (index, times) in &repeats {
                let repeated = index.index(proposals.len());
                if repeated <= position {
                    for _ in 0..*times {
                        again.apply(&batches(repeated)).unwrap();
                    }
                }
            }
        }
        prop_assert_eq!(once.state_hash(), again.state_hash());
        assert_equals(&model, &again);
    }

    #[test]
    fn the_hidden_stranded_nsqds_are_those_that_lookups_omit_sampled(steps in steps()) {
        let mut model = Model::default();
        let mut db = registry();
        for step in steps {
            apply(&mut model, &mut db, step);
            for now in [0, 30_000, 50_000, 1_000_000] {
                assert_stranded(&model, &db, QueryContext { now, away_timeout_ms: 20_000, ..CONTEXT });
            }
        }
    }

    #[test]
    fn explanations_agree_with_lookups_sampled(
        steps in steps(),
        tombstones in proptest::collection::vec((0..3usize, 0..3usize), 80),
    ) {
        let mut model = Model::default();
        let mut db = registry();
        for (at, (step, (topic, host))) in (0..).zip(steps.into_iter().zip(tombstones)) {
            apply(&mut model, &mut db, step);
            if at % 4 == 0 {
                db.apply(&tombstone(topic, host, at * 1_000)).unwrap();
            }
            assert_explained(&db);
        }
    }

    #[test]
    fn watchers_are_woken_by_every_change_sampled(
        steps in steps(),
        tombstones in proptest::collection::vec((0..3usize, 0..3usize), 80),
    ) {
        let mut model = Model::default();
        let mut db = RegistrationDb::new();
        for (at, (step, (topic, host))) in (0..).zip(steps.into_iter().zip(tombstones)) {
            // Short, so that members return after their attachments were hidden.
            let context = QueryContext { now: at * 1_000, away_timeout_ms: 2_000, ..CONTEXT };
            if let Some(proposal) = model.step(step) {
                apply_watched(&mut db, &proposal, context);
            }
            if at % 4 == 0 {
                // Some clocks are wrong.
                let at = context.now + [0, 0, 60_000][host];
                apply_watched(&mut db, &tombstone(topic, host, at), context);
            }
            for topic in TOPICS {
                assert_expiry(&db, topic, context);
            }
        }
    }
}
