//! Tests the rounds of a leader, with scripted responses from its followers.

use std::collections::BTreeMap;

use super::*;
use crate::peer::message::{ReadIndexResponse, Request, Response};
use crate::testing::{FakeMetrics, applied, peers, registry, run};
use crate::types::Vote;

const LEADER: LeaderId = LeaderId {
    term: 1,
    node_id: 1,
};

/// For each follower, the delay and the value of its response; `None` if it hangs.
type Script = BTreeMap<MemberId, Option<(Duration, bool)>>;

/// The rounds of member 1, which leads these voters.
struct Scene {
    round: ReadRound,
    script: Arc<Mutex<Script>>,
    asked: Arc<Mutex<Vec<MemberId>>>,
}

impl Scene {
    fn new(voters: &[MemberId]) -> Scene {
        let (script, asked) = (
            Arc::<Mutex<Script>>::default(),
            Arc::<Mutex<Vec<_>>>::default(),
        );
        let (answers, notes) = (script.clone(), asked.clone());
        let peers = peers(move |id, request| {
            assert!(matches!(
                request,
                Request::ConfirmLeader(ConfirmLeaderRequest { leader: LEADER })
            ));
            notes.lock().push(id);
            let answer = answers.lock().get(&id).copied().flatten();
            async move {
                let Some((after, follows)) = answer else {
                    return std::future::pending().await;
                };
                tokio::time::sleep(after).await;
                Response::ConfirmLeader(follows)
            }
        });
        let (state, progress) = registry();
        progress.send_replace(applied(5));
        let facts = LogFacts::default();
        facts.set_vote(Some(Vote::new_committed(1, 1)));
        let authority = ReadAuthority {
            view: FakeMetrics::new(&[voters], Some(1)).view(),
            facts: Arc::new(facts),
            state,
        };
        let clock = Arc::new(ClusterClock::starting_at(0));
        Scene {
            round: ReadRound::new(authority, clock, peers),
            script,
            asked,
        }
    }

    fn answers(&self, id: MemberId, after_ms: u64, follows: bool) {
        let answer = Some((Duration::from_millis(after_ms), follows));
        self.script.lock().insert(id, answer);
    }

    /// The index of one round, the members asked, in order, and the duration in milliseconds.
    async fn make(&self) -> (Option<u64>, Vec<MemberId>, u128) {
        let begun = Instant::now();
        let index = self.round.index().await;
        let took = begun.elapsed().as_millis();
        (index, std::mem::take(&mut self.asked.lock()), took)
    }
}

#[test]
fn one_follower_of_two_is_enough() {
    run(async {
        let scene = Scene::new(&[1, 2, 3]);
        scene.answers(2, 1, true);
        let (index, asked, _) = scene.make().await;
        assert_eq!((index, asked), (Some(5), vec![2]));
    });
}

#[test]
fn the_rest_are_asked_when_the_first_takes_long() {
    run(async {
        let scene = Scene::new(&[1, 2, 3]);
        scene.answers(3, 1, true);
        let (index, asked, took) = scene.make().await;
        assert_eq!((index, asked), (Some(5), vec![2, 3]));
        let alone = ALONE.as_millis();
        assert!((alone..alone + 5).contains(&took), "{took} ms");
        // The next round begins with the member that responded.
        let (index, asked, took) = scene.make().await;
        assert_eq!((index, asked), (Some(5), vec![3]));
        assert!(took < alone, "{took} ms");
    });
}

#[test]
fn the_rest_are_asked_after_a_refusal() {
    run(async {
        let scene = Scene::new(&[1, 2, 3]);
        scene.answers(2, 0, false);
        scene.answers(3, 0, true);
        let (index, asked, took) = scene.make().await;
        assert_eq!((index, asked), (Some(5), vec![2, 3]));
        assert!(took < ALONE.as_millis(), "{took} ms");
    });
}

#[test]
fn a_late_answer_of_the_first_counts_as_well() {
    run(async {
        let scene = Scene::new(&[1, 2, 3]);
        scene.answers(2, 50, true);
        let (index, asked, took) = scene.make().await;
        assert_eq!((index, asked), (Some(5), vec![2, 3]));
        assert!((50..60).contains(&took), "{took} ms");
    });
}

#[test]
fn without_a_majority_there_is_no_index() {
    run(async {
        let scene = Scene::new(&[1, 2, 3, 4, 5]);
        scene.answers(2, 0, true);
        scene.answers(3, 0, false);
        scene.answers(4, 0, false);
        let (index, asked, took) = scene.make().await;
        assert_eq!((index, asked), (None, vec![2, 3, 4, 5]));
        let deadline = scene.round.authority.view.round().as_millis();
        assert!((deadline..deadline + 5).contains(&took), "{took} ms");
        scene.answers(5, 0, false);
        let (index, _, took) = scene.make().await;
        assert_eq!(index, None);
        assert!(took < ALONE.as_millis(), "all have answered: {took} ms");
    });
}

#[test]
fn the_only_voter_asks_no_one() {
    run(async {
        let scene = Scene::new(&[1]);
        assert_eq!(scene.make().await, (Some(5), vec![], 0));
    });
}

#[test]
fn as_few_as_possible_are_asked_first_and_prompt_ones_before_others() {
    for (voters, prompt, expected) in [
        (2, vec![], vec![2]),
        (3, vec![], vec![2]),
        (3, vec![3], vec![3]),
        (5, vec![], vec![2, 3]),
        (5, vec![4, 5], vec![4, 5]),
        (5, vec![5], vec![5, 2]),
        // A member that is gone by now.
        (3, vec![9], vec![2]),
    ] {
        let mut others: Vec<(MemberId, ())> = (2..=voters).map(|id| (id, ())).collect();
        let (me, prompt) = (BTreeSet::from([1]), BTreeSet::from_iter(prompt));
        let is_majority = |members: &BTreeSet<MemberId>| members.len() as u64 > voters / 2;
        let first = ask_first(&mut others, &prompt, &me, is_majority);
        let asked: Vec<MemberId> = others[..first].iter().map(|(id, ())| *id).collect();
        assert_eq!(asked, expected, "of {voters} voters, after {prompt:?}");
    }
}

#[test]
fn all_are_asked_if_they_are_no_quorum() {
    let mut others = [(2, ()), (3, ())];
    let nobody = BTreeSet::new();
    assert_eq!(ask_first(&mut others, &nobody, &nobody, |_| false), 2);
}

#[test]
fn a_member_with_entries_of_another_history_gets_no_index() {
    run(async {
        let point = ReadIndexResponse { index: 7, time: 1 };
        let peers = peers(move |_, _| std::future::ready(Response::ReadIndex(Some(point))));
        let (state, progress) = registry();
        let facts = LogFacts::default();
        facts.set_vote(Some(Vote::new_committed(2, 2)));
        let authority = ReadAuthority {
            view: FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view(),
            facts: Arc::new(facts),
            state,
        };
        let round = ReadRound::new(authority, Arc::new(ClusterClock::starting_at(0)), peers);
        // All of these are entries of the first leader.
        for (index, expected) in [(6, Some(7)), (7, None), (9, None)] {
            progress.send_replace(applied(index));
            assert_eq!(round.index().await, expected, "{index}");
        }
    });
}

/// A member that has just started does not know whether its leader still leads, but the leader itself does.
#[test]
fn a_member_that_has_started_asks_the_leader_it_voted_for() {
    run(async {
        let candidate = LeaderId {
            term: 1,
            node_id: 2,
        };
        let peers = peers(move |id, request| {
            let asked = matches!(request, Request::ReadIndex(ReadIndexRequest { leader }) if leader == candidate);
            assert!(asked && id == 2, "{id} was asked {request:?}");
            std::future::ready(Response::ReadIndex(Some(ReadIndexResponse {
                index: 7,
                time: 1,
            })))
        });
        let round = |vote| {
            let (state, _) = registry();
            let facts = LogFacts::default();
            facts.set_vote(vote);
            let authority = ReadAuthority {
                view: FakeMetrics::new(&[&[1, 2, 3]], None).view(),
                facts: Arc::new(facts),
                state,
            };
            let clock = Arc::new(ClusterClock::starting_at(0));
            ReadRound::new(authority, clock, peers.clone())
        };
        assert_eq!(round(Some(Vote::new(1, 2))).index().await, Some(7));
        // A member never confirms its own leadership from a stored vote, since the leadership ended with its last
        // process.
        assert_eq!(round(Some(Vote::new(1, 1))).index().await, None);
        assert_eq!(round(None).index().await, None);
    });
}
