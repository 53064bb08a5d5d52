//! Tests the rounds of a leader, with scripted responses from its followers.

use std::collections::BTreeMap;

use crate::peer::message::{ReadIndexResponse, Request, Response};
use crate::read::barrier::read_index::*;
use crate::tests::fixtures::{FakeMetrics, applied_point, fake_peers, read_index_source, run};
use crate::types::Vote;

const LEADER: LeaderId = LeaderId {
    term: 1,
    node_id: 1,
};

/// For each follower, the delay and the value of its response; `None` if it hangs.
type Script = BTreeMap<MemberId, Option<(Duration, bool)>>;

fn client(source: ReadIndexSource, peers: PeerClient) -> ReadIndexClient {
    ReadIndexClient::new(source, Arc::new(ClusterClock::starting_at(0)), peers)
}

/// The rounds of member 1, which leads these voters.
struct Fixture {
    client: ReadIndexClient,
    script: Arc<Mutex<Script>>,
    requested: Arc<Mutex<Vec<MemberId>>>,
}

impl Fixture {
    fn new(voters: &[MemberId]) -> Fixture {
        let script = Arc::<Mutex<Script>>::default();
        let requested = Arc::<Mutex<Vec<_>>>::default();
        let (responses, recorded) = (script.clone(), requested.clone());
        let peers = fake_peers(move |id, request| {
            assert!(matches!(
                request,
                Request::ConfirmLeader(ConfirmLeaderRequest { leader: LEADER })
            ));
            recorded.lock().push(id);
            let response = responses.lock().get(&id).copied().flatten();
            async move {
                let Some((after, follows)) = response else {
                    return std::future::pending().await;
                };
                tokio::time::sleep(after).await;
                Response::ConfirmLeader(follows)
            }
        });
        let view = FakeMetrics::new(&[voters], Some(1)).view();
        let (source, progress) = read_index_source(view, Some(Vote::new_committed(1, 1)));
        progress.send_replace(applied_point(5));
        Fixture {
            client: client(source, peers),
            script,
            requested,
        }
    }

    fn set_response(&self, id: MemberId, after_ms: u64, follows: bool) {
        let response = Some((Duration::from_millis(after_ms), follows));
        self.script.lock().insert(id, response);
    }

    /// The index of one round, the members asked, in order, and the duration in milliseconds.
    async fn run_round(&self) -> (Option<u64>, Vec<MemberId>, u128) {
        let started_at = Instant::now();
        let index = self.client.fetch_read_index().await;
        let took = started_at.elapsed().as_millis();
        (index, std::mem::take(&mut self.requested.lock()), took)
    }
}

#[test]
fn the_second_follower_is_asked_only_if_the_first_refuses_or_is_late() {
    run(async {
        let at_once = 0..HEDGE_DELAY.as_millis();
        for (responses, expected, duration) in [
            (vec![(2, 1, true)], vec![2], at_once.clone()),
            (vec![(2, 0, false), (3, 0, true)], vec![2, 3], at_once),
            // A late response of the first follower counts.
            (vec![(2, 50, true)], vec![2, 3], 50..60),
        ] {
            let fixture = Fixture::new(&[1, 2, 3]);
            for &(id, after_ms, follows) in &responses {
                fixture.set_response(id, after_ms, follows);
            }
            let (index, asked, took) = fixture.run_round().await;
            assert_eq!((index, asked), (Some(5), expected), "{responses:?}");
            assert!(duration.contains(&took), "{responses:?}: {took} ms");
        }
    });
}

#[test]
fn the_request_is_hedged_when_the_first_follower_is_slow() {
    run(async {
        let fixture = Fixture::new(&[1, 2, 3]);
        fixture.set_response(3, 1, true);
        let (index, asked, took) = fixture.run_round().await;
        assert_eq!((index, asked), (Some(5), vec![2, 3]));
        let hedge_timer = HEDGE_DELAY.as_millis();
        assert!((hedge_timer..hedge_timer + 5).contains(&took), "{took} ms");
        // The next round begins with the member that responded.
        let (index, asked, took) = fixture.run_round().await;
        assert_eq!((index, asked), (Some(5), vec![3]));
        assert!(took < hedge_timer, "{took} ms");
    });
}

#[test]
fn each_round_waits_for_the_whole_hedge_delay() {
    run(async {
        let fixture = Fixture::new(&[1, 2, 3]);
        // Together, these rounds take several times the delay.
        fixture.set_response(2, 2, true);
        for _ in 0..10 {
            assert_eq!(fixture.run_round().await.1, [2]);
        }
        fixture.script.lock().clear();
        fixture.set_response(3, 0, true);
        let (index, asked, took) = fixture.run_round().await;
        assert_eq!((index, asked), (Some(5), vec![2, 3]));
        let delay = HEDGE_DELAY.as_millis();
        assert!((delay..delay + 3).contains(&took), "{took} ms");
    });
}

#[test]
fn without_a_majority_there_is_no_index() {
    run(async {
        let fixture = Fixture::new(&[1, 2, 3, 4, 5]);
        fixture.set_response(2, 0, true);
        fixture.set_response(3, 0, false);
        fixture.set_response(4, 0, false);
        let (index, mut asked, took) = fixture.run_round().await;
        // Requests that are sent together arrive in any order.
        asked.sort_unstable();
        assert_eq!((index, asked), (None, vec![2, 3, 4, 5]));
        let deadline = fixture.client.response_timeout().as_millis();
        assert!((deadline..deadline + 5).contains(&took), "{took} ms");
        fixture.set_response(5, 0, false);
        let (index, _, took) = fixture.run_round().await;
        assert_eq!(index, None);
        assert!(
            took < HEDGE_DELAY.as_millis(),
            "all have answered: {took} ms"
        );
    });
}

#[test]
fn the_only_voter_sends_no_request() {
    run(async {
        let fixture = Fixture::new(&[1]);
        assert_eq!(fixture.run_round().await, (Some(5), vec![], 0));
    });
}

#[test]
fn a_minimal_quorum_of_the_last_responders_is_asked_first() {
    for (voters, last_responders, expected) in [
        (2, vec![], vec![2]),
        (3, vec![], vec![2]),
        (3, vec![3], vec![3]),
        (5, vec![], vec![2, 3]),
        (5, vec![4, 5], vec![4, 5]),
        (5, vec![5], vec![5, 2]),
        // A member that is gone by now.
        (3, vec![9], vec![2]),
    ] {
        let mut others: Vec<MemberId> = (2..=voters).collect();
        let is_majority = |others: &[MemberId]| 1 + others.len() as u64 > voters / 2;
        let (asked, _) = split_by_responsiveness(&mut others, &last_responders, is_majority);
        assert_eq!(
            asked, expected,
            "of {voters} voters, after {last_responders:?}"
        );
    }
}

#[test]
fn all_are_asked_if_they_are_no_quorum() {
    let mut others = [2, 3];
    let (asked, _) = split_by_responsiveness(&mut others, &[], |_| false);
    assert_eq!(asked, [2, 3]);
}

#[test]
fn a_member_with_entries_of_another_history_gets_no_index() {
    run(async {
        let point = ReadIndexResponse { index: 7, time: 1 };
        let peers = fake_peers(move |_, _| std::future::ready(Response::ReadIndex(Some(point))));
        let view = FakeMetrics::new(&[&[1, 2, 3]], Some(2)).view();
        let (source, progress) = read_index_source(view, Some(Vote::new_committed(2, 2)));
        let round = client(source, peers);
        // All of these are entries of the first leader.
        for (index, expected) in [(6, Some(7)), (7, None), (9, None)] {
            progress.send_replace(applied_point(index));
            assert_eq!(round.fetch_read_index().await, expected, "{index}");
        }
    });
}

/// A member that has just started does not know whether its leader still leads, but the leader itself does.
#[test]
fn a_member_that_has_started_asks_the_leader_it_voted_for() {
    run(async {
        let peers = fake_peers(|id, request| {
            let Request::ReadIndex(ReadIndexRequest { leader }) = request else {
                panic!("{id} was asked {request:?}");
            };
            assert_eq!((id, leader), (2, LeaderId::new(1, 2)));
            let response = ReadIndexResponse { index: 7, time: 1 };
            std::future::ready(Response::ReadIndex(Some(response)))
        });
        let round = |vote| {
            let view = FakeMetrics::new(&[&[1, 2, 3]], None).view();
            client(read_index_source(view, vote).0, peers.clone())
        };
        let index = round(Some(Vote::new(1, 2))).fetch_read_index().await;
        assert_eq!(index, Some(7));
        // A member never confirms its own leadership from a stored vote, since the leadership ended with its last
        // process.
        assert_eq!(round(Some(Vote::new(1, 1))).fetch_read_index().await, None);
        assert_eq!(round(None).fetch_read_index().await, None);
    });
}
