//! Tests `raftlookupd recover`.

use std::path::Path;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

/// Returns the exit status and the output.
fn recover(data_paths: &[&Path], extra_args: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftlookupd"));
    command.arg("recover");
    for data_path in data_paths {
        command.arg("--data-path").arg(data_path);
    }
    let output = command.args(extra_args).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(text).unwrap())
}

fn create_topic_with_retry(member: &Member, topic: &str) {
    member.post_with_retry(&format!("/topic/create?topic={topic}"));
}

fn has_topics(member: &Member, expected: &[&str]) -> bool {
    member
        .linearizable_topics()
        .is_some_and(|topics| topics == expected)
}

fn cluster_id(member: &Member) -> String {
    let status = member.status().unwrap();
    status["cluster_id"].as_str().unwrap().to_string()
}

#[test]
fn the_survivor_of_a_lost_quorum_bootstraps_a_new_cluster_with_the_registry() {
    let mut cluster = Cluster::start(3, &[]);
    create_topic_with_retry(&cluster.members[0], "first");
    cluster.wait_ready();
    let survivor = (cluster.leader() + 1) % 3;
    let lagging = (survivor + 1) % 3;
    let before = cluster_id(&cluster.members[survivor]);
    cluster.members[lagging].kill();
    create_topic_with_retry(&cluster.members[survivor], "second");
    wait_until("the survivor has it", || {
        has_topics(&cluster.members[survivor], &["first", "second"])
    });
    let survivors_path = cluster.members[survivor].data_path.clone();
    let laggings_path = cluster.members[lagging].data_path.clone();
    let (code, text) = recover(&[&survivors_path], &[]);
    assert_eq!(code, Some(74), "it is in use: {text}");
    for member in &mut cluster.members {
        member.kill();
    }

    let (code, text) = recover(&[&laggings_path, &survivors_path], &[]);
    assert_eq!(code, Some(0), "{text}");
    let newest = format!("{} has the newest log", survivors_path.display());
    assert!(text.contains(&newest), "{text}");
    assert!(text.contains(&before), "{text}");
    for member in &cluster.members {
        assert!(text.contains(&format!("127.0.0.1:{}", member.peer_port)));
    }
    let (code, text) = recover(&[&laggings_path, &survivors_path], &["--output=json"]);
    assert_eq!(code, Some(0), "{text}");
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(json["newest"], survivors_path.display().to_string());
    let [older, newer] = [0, 1].map(|number| &json["data_paths"][number]);
    assert_eq!((&older["topics"], &newer["topics"]), (&1.into(), &2.into()));
    assert!(older["last_index"].as_u64() < newer["last_index"].as_u64());
    assert_eq!(newer["cluster_id"], before.as_str());

    let (code, text) = recover(&[&survivors_path], &["--force-new-cluster"]);
    assert_eq!(code, Some(0), "{text}");
    assert!(!text.contains(&before), "{text}");

    // A returning member of the old cluster is refused.
    cluster.members[survivor].start();
    assert_eq!(
        cluster.members[survivor].wait_for_topics(),
        ["first", "second"]
    );
    create_topic_with_retry(&cluster.members[survivor], "third");
    let after = cluster_id(&cluster.members[survivor]);
    assert_ne!(after, before);
    cluster.members[lagging].start();
    wait_until("it says that it belongs elsewhere", || {
        let log = cluster.members[lagging].log();
        log.contains("different clusters") || log.contains("another cluster")
    });
    let status = cluster.members[survivor].status().unwrap();
    assert_eq!(status["members"].as_array().unwrap().len(), 1);
    for number in (0..3).filter(|number| *number != survivor) {
        let member = &cluster.members[number];
        let announced = format!(
            "/cluster/add?name={}&address=127.0.0.1:{}",
            member.name, member.peer_port
        );
        let response = cluster.members[survivor].post(&announced).unwrap();
        assert_eq!(response.status, 200, "{}", response.body);
        cluster.members[number].wipe();
        cluster.members[number].start();
    }
    cluster.wait_ready();
    for member in &cluster.members {
        wait_until("all have it", || {
            has_topics(member, &["first", "second", "third"])
        });
        assert_eq!(cluster_id(member), after);
    }
    wait_until("all vote", || {
        let status = cluster.members[survivor].status().unwrap();
        let members = status["members"].as_array().unwrap();
        members.len() == 3 && members.iter().all(|member| member["voter"] == true)
    });
}

#[test]
fn invalid_data_paths_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let missing = dir.path().join("missing");
    for path in [dir.path(), &missing] {
        for flags in [&[][..], &["--force-new-cluster"]] {
            let (code, text) = recover(&[path], flags);
            assert_eq!(code, Some(1), "{text}");
            assert_eq!(text.lines().count(), 1, "{text}");
            assert!(text.contains("cannot be recovered"), "{text}");
        }
    }
    assert!(!missing.exists(), "nothing is created");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    let (code, text) = recover(&[], &[]);
    assert_eq!(code, Some(2), "{text}");
}

#[test]
fn set_aside_leaves_the_files_of_other_programs_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", dir.path());
    member.start();
    member.wait_ready();
    create_topic_with_retry(&member, "orders");
    let (code, text) = recover(&[&member.data_path], &["--set-aside"]);
    assert_eq!(code, Some(74), "it is in use: {text}");
    member.terminate();
    let queue = member.data_path.join("orders.diskqueue.000000.dat");
    std::fs::write(&queue, "messages").unwrap();
    let (code, text) = recover(&[&member.data_path], &["--set-aside"]);
    assert_eq!(code, Some(0), "{text}");
    let kept = member.data_path.join("set-aside-1");
    assert!(text.contains(&kept.display().to_string()), "{text}");
    assert_eq!(std::fs::read_to_string(&queue).unwrap(), "messages");
    let (code, text) = recover(&[&member.data_path], &["--set-aside", "--output=json"]);
    assert_eq!(code, Some(0), "{text}");
    let response: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(
        response["data_paths"][0]["set_aside"],
        serde_json::Value::Null
    );

    member.start();
    member.wait_ready();
    assert!(has_topics(&member, &[]));
    member.terminate();
    // Nothing was lost.
    let (code, text) = recover(&[&kept], &[]);
    assert_eq!(code, Some(0), "{text}");
    assert!(text.contains("1 topic,"), "{text}");
}
