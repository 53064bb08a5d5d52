//! Tests `raftlookupd recover`.

use std::path::Path;
use std::process::Command;

use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::wait_until;

/// Returns the exit status and the output.
fn recover(data_paths: &[&Path], more: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftlookupd"));
    command.arg("recover");
    for data_path in data_paths {
        command.arg("--data-path").arg(data_path);
    }
    let output = command.args(more).output().unwrap();
    let printed = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8(printed).unwrap())
}

fn must_create(member: &Member, topic: &str) {
    wait_until("a write", || {
        let answer = member.post(&format!("/topic/create?topic={topic}"));
        answer.is_some_and(|answer| answer.status == 200)
    });
}

fn shows(member: &Member, expected: &[&str]) -> bool {
    let answer = member.get("/topics?consistency=linearizable");
    answer.is_some_and(|answer| {
        answer.status == 200 && answer.json()["topics"] == serde_json::json!(expected)
    })
}

fn cluster_id(member: &Member) -> String {
    let status = member.status().unwrap();
    status["cluster_id"].as_str().unwrap().to_string()
}

#[test]
fn the_survivor_of_a_lost_quorum_forms_a_new_cluster_with_the_registry() {
    let mut cluster = Cluster::start(3, &[]);
    must_create(&cluster.members[0], "first");
    let survivor = (cluster.leader() + 1) % 3;
    let lagging = (survivor + 1) % 3;
    let before = cluster_id(&cluster.members[survivor]);
    cluster.members[lagging].kill();
    must_create(&cluster.members[survivor], "second");
    wait_until("the survivor has it", || {
        shows(&cluster.members[survivor], &["first", "second"])
    });
    let survivors_path = cluster.members[survivor].data_path.clone();
    let laggings_path = cluster.members[lagging].data_path.clone();
    let (code, printed) = recover(&[&survivors_path], &[]);
    assert_eq!(code, Some(74), "it is in use: {printed}");
    for member in &mut cluster.members {
        member.kill();
    }

    let (code, printed) = recover(&[&laggings_path, &survivors_path], &[]);
    assert_eq!(code, Some(0), "{printed}");
    let newest = format!("{} has the newest log", survivors_path.display());
    assert!(printed.contains(&newest), "{printed}");
    assert!(printed.contains(&before), "{printed}");
    for member in &cluster.members {
        assert!(printed.contains(&format!("127.0.0.1:{}", member.peer)));
    }
    let (code, printed) = recover(&[&laggings_path, &survivors_path], &["--output=json"]);
    assert_eq!(code, Some(0), "{printed}");
    let json: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(json["newest"], survivors_path.display().to_string());
    let [behind, ahead] = [0, 1].map(|number| &json["data_paths"][number]);
    assert_eq!(
        (&behind["topics"], &ahead["topics"]),
        (&1.into(), &2.into())
    );
    assert!(behind["last_index"].as_u64() < ahead["last_index"].as_u64());
    assert_eq!(ahead["cluster_id"], before.as_str());

    let (code, printed) = recover(&[&survivors_path], &["--force-new-cluster"]);
    assert_eq!(code, Some(0), "{printed}");
    assert!(!printed.contains(&before), "{printed}");

    // A returning member of the old cluster is refused.
    cluster.members[survivor].start();
    cluster.members[survivor].wait_ready();
    assert!(shows(&cluster.members[survivor], &["first", "second"]));
    must_create(&cluster.members[survivor], "third");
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
            member.name, member.peer
        );
        let answer = cluster.members[survivor].post(&announced).unwrap();
        assert_eq!(answer.status, 200, "{}", answer.body);
        cluster.members[number].wipe();
        cluster.members[number].start();
    }
    cluster.wait_ready();
    for member in &cluster.members {
        wait_until("all have it", || {
            shows(member, &["first", "second", "third"])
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
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing");
    for path in [folder.path(), &missing] {
        for flags in [&[][..], &["--force-new-cluster"]] {
            let (code, printed) = recover(&[path], flags);
            assert_eq!(code, Some(1), "{printed}");
            assert_eq!(printed.lines().count(), 1, "{printed}");
            assert!(printed.contains("cannot be recovered"), "{printed}");
        }
    }
    assert!(!missing.exists(), "nothing is created");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    let (code, printed) = recover(&[], &[]);
    assert_eq!(code, Some(2), "{printed}");
}

#[test]
fn a_data_path_is_emptied_without_the_files_of_others() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::new("a", folder.path());
    member.start();
    member.wait_ready();
    must_create(&member, "orders");
    let (code, printed) = recover(&[&member.data_path], &["--set-aside"]);
    assert_eq!(code, Some(74), "it is in use: {printed}");
    member.terminate();
    let queue = member.data_path.join("orders.diskqueue.000000.dat");
    std::fs::write(&queue, "messages").unwrap();
    let (code, printed) = recover(&[&member.data_path], &["--set-aside"]);
    assert_eq!(code, Some(0), "{printed}");
    let kept = member.data_path.join("set-aside-1");
    assert!(printed.contains(&kept.display().to_string()), "{printed}");
    assert_eq!(std::fs::read_to_string(&queue).unwrap(), "messages");
    let (code, printed) = recover(&[&member.data_path], &["--set-aside", "--output=json"]);
    assert_eq!(code, Some(0), "{printed}");
    let answer: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert_eq!(
        answer["data_paths"][0]["set_aside"],
        serde_json::Value::Null
    );

    member.start();
    member.wait_ready();
    assert!(shows(&member, &[]));
    member.terminate();
    // Nothing was lost.
    let (code, printed) = recover(&[&kept], &[]);
    assert_eq!(code, Some(0), "{printed}");
    assert!(printed.contains("1 topic,"), "{printed}");
}
