//! Tests the membership changes that operators request: adding, moving and removing members.

use std::time::Duration;

use crate::support::{
    WAIT_TIMEOUT, barrier, change, create_topic, leader_and_followers, new_member_spec, run,
    start_all, start_three, topics, wait_until, wait_until_settled, write,
};
use raftlookupd_raft::{Error, MembershipChange, NodeHandle};

fn add(name: &str, address: &str) -> MembershipChange {
    let (name, address) = (name.into(), address.into());
    MembershipChange::Add { name, address }
}

fn remove(member: &str, force: bool) -> MembershipChange {
    let member = member.into();
    MembershipChange::Remove { member, force }
}

fn voters(at: &NodeHandle) -> Vec<String> {
    at.status()
        .members
        .into_iter()
        .filter(|member| member.is_voter)
        .map(|member| member.name)
        .collect()
}

#[test]
fn a_member_joins_only_once_it_is_announced() {
    run(async {
        let members = start_three().await;
        let specs: Vec<_> = members.iter().map(|(spec, _)| spec).collect();
        let (spec, listener) = new_member_spec("d", &specs);
        let address = spec.address.clone();
        let joining = tokio::spawn(start_all(vec![(spec, listener)]));
        tokio::time::sleep(Duration::from_millis(500)).await;
        let a = &members[0].1;
        assert_eq!(a.status().members.len(), 3, "it was not announced");

        let wrong = change(a, add("d", "127.0.0.1:1")).await.unwrap();
        assert_eq!((wrong.id, wrong.name.as_str()), (4, "d"));
        tokio::time::sleep(Duration::from_millis(300)).await;
        let announced = a.status().members.pop().unwrap();
        assert!(
            !announced.is_voter && !announced.has_joined,
            "{announced:?}"
        );

        let taken = change(a, add("e", &members[1].0.address))
            .await
            .unwrap_err();
        assert!(matches!(&taken, Error::ChangeRejected(_)), "{taken}");
        let again = change(a, add("d", &address)).await.unwrap();
        assert_eq!(again.id, 4, "it keeps its id");
        let joined = tokio::time::timeout(WAIT_TIMEOUT, joining)
            .await
            .unwrap()
            .unwrap();
        wait_until("it votes", || voters(a) == ["a", "b", "c", "d"]).await;
        let progress = a.progress().await.unwrap();
        assert!(progress.last().unwrap().lag.is_some());
        write(&joined[0].1, create_topic("orders")).await.unwrap();
        barrier(a).await;
        assert_eq!(topics(a), ["orders"]);
        let twice = change(a, add("d", "127.0.0.1:2")).await.unwrap_err();
        assert!(matches!(&twice, Error::ChangeRejected(_)), "{twice}");
    });
}

#[test]
fn a_change_that_is_in_the_log_but_undecided_has_an_unknown_outcome() {
    run(async {
        let members = start_three().await;
        wait_until_settled(&members).await;
        let (leader, followers) = leader_and_followers(&members);
        let [old, new] = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let [old_address, address] =
            [&old, &new].map(|listener| listener.local_addr().unwrap().to_string());
        change(&leader, add("d", &old_address)).await.unwrap();
        followers[0].shutdown().await;
        let moved = MembershipChange::Move {
            member: "d".into(),
            address: address.clone(),
        };
        let lose_quorum = async {
            // Before it writes the change, the leader probes the old address, and then the new one.
            let probe = tokio::task::spawn_blocking(move || old.accept().unwrap()).await;
            followers[1].shutdown().await;
            drop((probe, new));
        };
        let (undecided, ()) = tokio::join!(
            leader.change_membership(moved, Duration::from_secs(12)),
            lose_quorum
        );
        assert!(
            matches!(undecided, Err(Error::OutcomeUnknown)),
            "{undecided:?}"
        );
        assert_eq!(leader.status().members[3].peer_address, address);

        let refused = leader
            .change_membership(add("e", &old_address), Duration::from_millis(500))
            .await;
        assert!(matches!(refused, Err(Error::NoQuorum)), "{refused:?}");
        assert_eq!(leader.status().members.len(), 4);
    });
}

#[test]
fn any_member_can_be_removed_and_its_id_is_not_reused() {
    run(async {
        let members = start_three().await;
        wait_until_settled(&members).await;
        let (leader, followers) = leader_and_followers(&members);
        let name = |member: &NodeHandle| member.status().name;
        let (first, second) = (name(&followers[0]), name(&leader));
        let refused = change(&followers[1], remove(&first, false))
            .await
            .unwrap_err()
            .to_string();
        assert!(
            refused.contains("Add a member first, or repeat the command with --force"),
            "{refused}"
        );
        change(&followers[1], remove(&first, true)).await.unwrap();
        let failed = tokio::time::timeout(WAIT_TIMEOUT, followers[0].wait_for_fatal_error())
            .await
            .unwrap();
        assert!(matches!(&failed, Error::Removed(_)), "{failed}");

        // The leader itself.
        let rest = &followers[1];
        change(rest, remove(&second, false)).await.unwrap();
        let failed = tokio::time::timeout(WAIT_TIMEOUT, leader.wait_for_fatal_error()).await;
        assert!(matches!(failed.unwrap(), Error::Removed(_)));
        assert_eq!(voters(rest), [name(rest)]);
        write(rest, create_topic("orders")).await.unwrap();

        let gone = change(rest, remove(&second, false)).await.unwrap_err();
        assert!(matches!(&gone, Error::UnknownMember(_)), "{gone}");
        let last = change(rest, remove(&name(rest), true)).await.unwrap_err();
        assert!(matches!(&last, Error::ChangeRejected(_)), "{last}");

        let announced = change(rest, add("x", "127.0.0.1:1")).await.unwrap();
        assert_eq!(announced.id, 4);
        change(rest, remove("x", false)).await.unwrap();
        let announced = change(rest, add("y", "127.0.0.1:1")).await.unwrap();
        assert_eq!(announced.id, 5, "the id of x is not reused");
    });
}
