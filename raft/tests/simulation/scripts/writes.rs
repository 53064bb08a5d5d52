//! Plays histories about events that are submitted without a deadline.

use raftlookupd_raft::Error;
use raftlookupd_storage::event::Event;

use super::steps::{create_topic, play_idle};
use crate::world::CLIENT_TIMEOUT;

#[test]
fn submitted_events_are_batched_and_applied_in_order() {
    play_idle(|world, leader, [writer, _]| {
        let before = world.last_log_index(leader);
        world.call(writer, |node| async move {
            let topic = "orders".to_string();
            let pair = [create_topic(&topic), Event::DeleteTopic { topic }];
            let events = pair
                .into_iter()
                .cycle()
                .take(400)
                .chain([create_topic("last")]);
            let submitted: Vec<_> = events.map(|event| node.submit(event, None)).collect();
            for outcome in submitted {
                outcome.unwrap().await.unwrap();
            }
        });
        assert!(world.has_topic(leader, "last") && !world.has_topic(leader, "orders"));
        let entries = world.last_log_index(leader) - before;
        assert!(entries < 10, "401 events took {entries} log entries");
    });
}

#[test]
fn without_a_quorum_nothing_is_acknowledged_and_nothing_is_lost() {
    play_idle(|world, leader, [returns, other]| {
        world.crash(returns);
        world.crash(other);
        let refused = world.call(leader, |node| async move {
            node.write(create_topic("refused"), None, CLIENT_TIMEOUT)
                .await
        });
        assert!(matches!(refused, Err(Error::NoQuorum)), "{refused:?}");
        let mut submitted = world.request(leader, |node| async move {
            node.submit(create_topic("submitted"), None)?.await
        });
        assert!(!world.confirms_read(leader));
        assert!(submitted.as_mut().unwrap().try_recv().is_err());
        world.repair(returns);
        world.wait_for(submitted).unwrap().unwrap();
        assert!(world.confirms_read(returns));
        assert!(world.has_topic(returns, "submitted") && !world.has_topic(returns, "refused"));
    });
}
