//! Tests what `queues`, `doctor`, `explain` and the metrics say about the queues of imitated nsqds.

use serde_json::json;

use crate::support::cli::run_cli;
use crate::support::cluster::Cluster;
use crate::support::imitated_nsqd::ImitatedNsqd;
use crate::support::member::{Member, WITHOUT_REPAIRS};
use crate::support::nsqd::FakeNsqd;
use crate::support::{assert_contains, free_port, http, mock_http};

/// Starts a member at which `orders/billing` is declared. It has no repairs, which would close the gaps.
fn start() -> Member {
    let member = Member::start_single(&[WITHOUT_REPAIRS]);
    member.post_with_retry("/declare?set=shop&topic=orders&channel=billing");
    member
}

#[test]
fn queues_sums_the_nsqds_and_lists_problems_first() {
    let member = start();
    member.post_ok("/channel/create?topic=orders&channel=abandoned");
    let first = ImitatedNsqd::start(&member, &["orders/billing", "orders/old", "clicks/count"]);
    let second = ImitatedNsqd::start(&member, &["orders/old", "mails"]);
    for (topic, channel, messages) in [("orders", "billing", 10), ("clicks", "count", 500)] {
        first.state().publish(topic, messages);
        first.state().channel(topic, channel).consumers = 2;
    }
    second.state().publish("orders", 20);
    second.state().publish("mails", 7);
    assert_eq!(
        member.cli("queues").expect_code(0).stdout,
        "\
TOPIC   CHANNEL    MESSAGES  CONSUMERS  NSQDS  DECLARED  PROBLEMS
orders  abandoned  0         0          0/2    no        gets no messages
orders  billing    10        2          1/2    yes       missing on 1 nsqd
orders  old        30        0          2/2    no        no consumer on 2 nsqds
mails   -          7         -          1/1    no        no channel on 1 nsqd
clicks  count      500       2          1/1    no        -
messages: 547, nsqds: 2
"
    );
    member
        .cli("queues orders")
        .expect_stdout(0, "messages: 40, nsqds: 2\n");
    member
        .cli(&format!("queues --nsqd={}", second.address))
        .expect_stdout(0, "messages: 27, nsqds: 1\n");
    member.cli("queues order").expect_code(5);
    member.cli("queues --nsqd=127.0.0.1:1").expect_code(5);

    first.intercept(|_, _| Some((500, String::new())));
    member
        .cli("queues")
        .expect_stdout(1, "messages: >=27")
        .expect_stderr(1, &first.address);
    let partial = member.cli("queues --output=json").expect_code(1).json();
    assert_eq!(partial["complete"], false);
    assert_eq!(
        partial["queues"][0]["problems"],
        json!({"missing": [second.address]})
    );
}

#[test]
fn an_incomplete_channel_comes_before_longer_queues_and_other_problems() {
    let member = start();
    let first = ImitatedNsqd::start(&member, &["orders/billing", "orders/fraud"]);
    let _second = ImitatedNsqd::start(&member, &["orders/billing"]);
    first.state().channel("orders", "billing").depth = 9;
    let table = member.cli("queues").expect_code(0).stdout;
    let row = Vec::from_iter(table.lines().nth(1).unwrap().split_whitespace());
    assert_eq!(row.join(" "), "orders fraud 0 0 1/2 no incomplete");
}

#[test]
fn a_negative_depth_makes_the_sum_a_lower_bound() {
    let member = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    nsqd.state().channel("orders", "billing").is_miscounted = true;
    member
        .cli("queues")
        .expect_stdout(0, "messages: >=0, nsqds: 1 (incomplete)")
        .expect_stderr(0, &nsqd.address);
    member.cli("doctor").expect_stdout(0, "(negative-depth)");
}

#[test]
fn queues_is_incomplete_without_a_quorum() {
    let mut cluster = Cluster::start(2, &[]);
    cluster.kill_majority();
    cluster.members[0]
        .cli("queues")
        .expect_stdout(4, "(incomplete)");
}

#[test]
fn a_gap_is_shown_until_it_is_closed() {
    let member = start();
    let [lacking, complete] = ["orders/tail#ephemeral", "orders/billing"]
        .map(|name| ImitatedNsqd::start(&member, &[name]));
    let gaps = || {
        // The metrics do not wait for the commands that got `OK`.
        member.wait_until_committed();
        let page = member.get_with_retry("/metrics");
        ["starting", "running"]
            .iter()
            .map(|state| {
                page.metric(&format!("nsqlookup_channel_gaps{{state=\"{state}\"}}"))
                    .unwrap()
            })
            .sum::<u64>()
    };
    assert_eq!(gaps(), 1);
    let sentence = format!("billing is not registered by {}:", lacking.address);
    member.cli("explain orders").expect_stdout(0, &sentence);
    member
        .cli(&format!("explain orders {}", lacking.address))
        .expect_stdout(0, &sentence);
    assert!(
        !member
            .cli(&format!("explain orders {}", complete.address))
            .stdout
            .contains("billing")
    );
    let remedy = "channel create orders billing --on-nsqds";
    member
        .cli("doctor")
        .expect_stdout(1, &format!("does not exist on {},", lacking.address))
        .expect_stdout(1, remedy);
    lacking.intercept(|path, _| (path == "/stats").then(|| (500, String::new())));
    member
        .cli("doctor")
        .expect_stdout(1, "has not registered orders/billing");
    lacking.intercept(|_, _| None);
    member.cli(remedy).expect_code(0);
    assert_eq!(gaps(), 0);
    member.cli("doctor").expect_stdout(0, "nothing is wrong");

    // This removes the claims, but the nsqds still have the channel.
    member.post_ok("/channel/delete?topic=orders&channel=billing");
    member.post_ok("/channel/create?topic=orders&channel=billing");
    assert_eq!(gaps(), 2);
    member.cli("doctor").expect_stdout(0, "(channel-unlisted)");
}

#[test]
fn the_doctor_warns_of_an_undeclared_channel_that_no_nsqd_of_its_topic_has() {
    const KIND: &str = "(channel-leftover)";
    let member = start();
    let _first = ImitatedNsqd::start(&member, &["orders/billing"]);
    let _second = ImitatedNsqd::start(&member, &["orders/billing", "orders/billing2"]);
    member.post_ok("/channel/create?topic=later&channel=billing");
    member.post_ok("/channel/create?topic=orders&channel=tail%23ephemeral");
    let warnings =
        || member.cli("doctor --output=json").expect_code(0).json()["warnings"].to_string();
    assert!(!warnings().contains(KIND), "{}", warnings());

    member.post_ok("/channel/create?topic=orders&channel=bill");
    assert_eq!(warnings().matches(KIND).count(), 1, "{}", warnings());
    assert_contains(&warnings(), "run raftlookupd channel delete orders bill.");
    member.cli("channel delete orders bill").expect_code(0);
    assert!(!warnings().contains(KIND), "{}", warnings());

    // An nsqd that cannot be asked may have the channel.
    member.post_ok("/channel/create?topic=orders&channel=bill");
    let mut unreachable = FakeNsqd::announce(member.tcp_port, free_port(), free_port());
    unreachable.register("orders", "").unwrap();
    let result = member.cli("doctor --output=json").expect_code(1).json();
    assert!(!result["warnings"].to_string().contains(KIND), "{result}");
}

#[test]
fn a_channel_that_is_created_during_the_survey_is_not_said_to_get_no_messages() {
    let member = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    member.post_ok("/channel/create?topic=orders&channel=fresh");
    nsqd.intercept(|path, state| {
        (path == "/stats").then(|| {
            let stats = state.stats().to_string();
            state.create("orders", "fresh");
            state.create("orders", &format!("fresh{}", state.requests.len()));
            (200, stats)
        })
    });
    let output = member.cli("queues").expect_stdout(0, "fresh");
    assert!(!output.stdout.contains("gets no messages"), "{output:?}");
}

#[test]
fn a_channel_on_none_of_its_topics_nsqds_is_first_said_to_get_no_messages() {
    let member = start();
    member.post_ok("/channel/create?topic=orders&channel=shipping");
    let nsqd = ImitatedNsqd::start(&member, &["orders/audit"]);
    // An nsqd that cannot be asked does not matter, because it lacks the topic.
    let other = ImitatedNsqd::start(&member, &["mails/send"]);
    other.intercept(|path, _| (path == "/stats").then(|| (500, String::new())));
    member
        .cli("queues")
        .expect_stdout(1, "yes       gets no messages, missing on 1 nsqd\n")
        .expect_stdout(1, "no        gets no messages\n");
    let text = member
        .cli("doctor")
        .expect_stdout(1, "orders/billing: gets no messages")
        .expect_stdout(1, "orders/shipping: gets no messages")
        .stdout;
    // But no deletion is offered while it could have the topic unregistered.
    assert!(!text.contains("channel delete"), "{text}");
    other.intercept(|_, _| None);
    let text = member.cli("doctor").stdout;
    let advice = text.lines().find(|line| line.contains("channel delete"));
    let (before_deletion, _) = advice.unwrap().split_once("channel delete").unwrap();
    assert_contains(before_deletion, "apply FILE --on-nsqds");

    // The view of one nsqd says nothing about the others.
    let output = member.cli(&format!("queues --nsqd={}", nsqd.address));
    assert!(!output.stdout.contains("gets no messages"), "{output:?}");
}

/// Makes an nsqd add these fields to its statistics.
fn add_to_stats(nsqd: &ImitatedNsqd, fields: serde_json::Value) {
    nsqd.intercept(move |path, state| {
        let mut stats = state.stats();
        stats.as_object_mut()?.extend(fields.as_object()?.clone());
        (path == "/stats").then(|| (200, stats.to_string()))
    });
}

#[test]
fn the_doctor_quotes_the_error_of_an_unhealthy_nsqd_as_text() {
    let member = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    for health in [json!("OK"), json!(null), json!(7)] {
        add_to_stats(&nsqd, json!({"health": health}));
        let output = member.cli("doctor").expect_code(0);
        assert!(!output.stdout.contains("warning"), "{output:?}");
    }
    add_to_stats(
        &nsqd,
        json!({"health": "NOK - no space left\u{1b}[2J\nforged"}),
    );
    let output = member.cli("doctor").expect_stdout(0, "(nsqd-unhealthy)");
    assert_contains(
        &output.stdout,
        &format!(
            "{}: reports that it is unhealthy: NOK - no space left",
            nsqd.address
        ),
    );
    assert!(
        !output.stdout.contains('\u{1b}') && !output.stdout.contains("\nforged"),
        "{output:?}"
    );
}

#[test]
fn the_queues_of_one_nsqd_come_with_its_publishers_if_it_lists_them() {
    let member = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing"]);
    let command = format!("queues --nsqd={} --output=json", nsqd.address);
    let seven =
        Vec::from_iter((1..=7).map(|port| json!({"remote_address": format!("h\u{1b}:{port}")})));
    for (fields, count, warning) in [
        (json!({"producers": null}), json!(0), ""),
        (json!({"producers": []}), json!(0), ""),
        (
            json!({"producers": seven}),
            json!(7),
            "still has 7 connected publishers",
        ),
        (json!({}), json!(null), "cannot tell whether publishers"),
        (
            json!({"producers": 3}),
            json!(null),
            "cannot tell whether publishers",
        ),
    ] {
        add_to_stats(&nsqd, fields);
        let output = member.cli(&command).expect_stderr(0, warning);
        assert_eq!(output.stderr.is_empty(), warning.is_empty(), "{output:?}");
        assert!(
            !output.stderr.contains('\u{1b}') && !output.stderr.contains(":6"),
            "{output:?}"
        );
        assert_eq!(
            (&output.json()["publishers"], &output.json()["complete"]),
            (&count, &json!(true))
        );
    }
    let result = member.cli("queues --output=json").expect_code(0).json();
    assert_eq!(
        [result.get("publishers"), result.get("received")],
        [Some(&json!(null)); 2]
    );
}

#[test]
fn publishers_are_counted_also_on_an_nsqd_that_lacks_the_topic() {
    let member = start();
    let nsqd = ImitatedNsqd::start(&member, &["mails"]);
    nsqd.intercept(|path, state| {
        // A real nsqd lists no publishers if it is asked about a topic that it lacks.
        let stats = if state.query.contains("topic=orders") {
            json!({"topics": [], "producers": null})
        } else {
            json!({"topics": [], "producers": [{"remote_address": "h1:50000"}]})
        };
        (path == "/stats").then(|| (200, stats.to_string()))
    });
    let command = format!("queues orders --nsqd={} --output=json", nsqd.address);
    assert_eq!(member.cli(&command).expect_code(0).json()["publishers"], 1);
}

#[test]
fn of_what_only_the_nsqds_know_just_an_unlisted_topic_fails_the_doctor() {
    let member = start();
    let nsqd = ImitatedNsqd::start(&member, &["orders/billing", "orders/old", "mails"]);
    let dead = format!("127.0.0.1:{}", free_port());
    nsqd.state().lookupds = vec![format!("127.0.0.1:{}", member.tcp_port), dead.clone()];
    nsqd.state().channel("orders", "billing").depth = 1;
    nsqd.state().topic("orders").paused = true;
    nsqd.state().publish("mails", 1);
    member.post_ok("/channel/delete?topic=orders&channel=old");
    let result = member.cli("doctor --output=json").expect_code(0).json();
    let expected = [
        (&*dead, "dead-lookupd"),
        ("mails", "no-channel"),
        ("orders", "paused"),
        ("orders/billing", "no-consumer"),
        ("orders/old", "channel-unlisted"),
    ];
    let warnings: Vec<String> = serde_json::from_value(result["warnings"].clone()).unwrap();
    assert_eq!(warnings.len(), expected.len(), "{result}");
    for (warning, (about, kind)) in warnings.iter().zip(expected) {
        assert!(warning.starts_with(&format!("{about}: ")), "{warning}");
        assert_contains(warning, &format!("({kind})"));
    }
    member.post_ok("/topic/delete?topic=mails");
    member.cli("doctor").expect_stdout(1, "(topic-unlisted)");
    member
        .cli("doctor mails")
        .expect_stdout(1, "(topic-unlisted)");
    member.cli("doctor orders").expect_code(0);
    assert!(!nsqd.was_changed());
}

#[test]
fn queues_needs_neither_the_names_nor_the_routes_of_the_cluster() {
    let member = start();
    let _nsqd = ImitatedNsqd::start(&member, &["orders/billing", "mails/send"]);
    member.post_ok("/channel/create?topic=orders&channel=leftover");
    member.post_ok("/topic/delete?topic=mails");
    let queues_without = |refused: &'static [&str]| {
        let port = member.http_port;
        let proxy = mock_http::Server::start(move |_, target, _| {
            if refused.iter().any(|start| target.starts_with(start)) {
                return (403, "Forbidden".into());
            }
            let response = http::get_with_long_timeout(port, target).unwrap();
            (response.status, response.body)
        });
        run_cli(&[proxy.port], &["queues", "--output=json"])
    };
    let direct = queues_without(&[])
        .expect_stdout(0, "unlisted")
        .expect_stdout(0, "leftover");
    assert_eq!(
        queues_without(&["/cluster/", "/names"])
            .expect_code(0)
            .json(),
        direct.json()
    );
    let blind =
        queues_without(&["/names", "/channels"]).expect_stderr(3, "cannot check the channels");
    assert_eq!(blind.json()["complete"], false);
}
