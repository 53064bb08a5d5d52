//! Tests that commands need few requests for many names, and print the same behind a proxy that refuses the routes for that.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use crate::support::cli::{CommandOutput, run_cli};
use crate::support::member::Member;
use crate::support::{http, mock_http};

const TOPICS: usize = 40;

/// Runs a command through a proxy that refuses this route. Also returns the number of requests.
fn run_behind_proxy(
    member: &Member,
    refused: &'static str,
    args: &[&str],
) -> (CommandOutput, usize) {
    let (port, count) = (member.http_port, Arc::new(AtomicUsize::new(0)));
    let (counter, forwarding) = (count.clone(), Mutex::new(()));
    let proxy = mock_http::Server::start(move |method, target, _| {
        counter.fetch_add(1, Ordering::Relaxed);
        if target.starts_with(refused) {
            return (403, String::new());
        }
        // One at a time: on a busy machine, the member refuses a read that has waited too long behind the others.
        let _turn = forwarding.lock().unwrap();
        let response = http::request(port, method, target).unwrap();
        (response.status, response.body)
    });
    (
        run_cli(&[proxy.port], args).expect_code(0),
        count.load(Ordering::Relaxed),
    )
}

/// Asserts that a command prints the same with and without a route, and needs few requests only with it.
fn assert_route_saves_requests(
    member: &Member,
    route: &'static str,
    args: &[&str],
) -> CommandOutput {
    let (quick, few) = run_behind_proxy(member, "/none", args);
    let (slow, many) = run_behind_proxy(member, route, args);
    assert_eq!((&quick.stdout, &quick.stderr), (&slow.stdout, &slow.stderr));
    assert!(
        few < TOPICS / 2 && many > TOPICS,
        "{few} and {many} requests"
    );
    quick
}

#[test]
fn the_names_of_many_topics_are_read_at_once() {
    let member = Member::start_single(&[]);
    for topic in 0..TOPICS {
        member.post_with_retry(&format!("/channel/create?topic=t{topic}&channel=billing"));
    }
    let output = assert_route_saves_requests(&member, "/names", &["topics", "--output=declared"]);
    assert_eq!(output.stdout.matches("billing").count(), TOPICS);
}

#[test]
fn the_nsqds_of_many_withdrawn_channels_are_counted_at_once() {
    let member = Member::start_single(&["--repair-channels=off"]);
    let mut nsqds = ["h1", "h2", "h3"].map(|host| member.connect_nsqd(host));
    for topic in (0..TOPICS).map(|topic| format!("t{topic}")) {
        member.post_with_retry(&format!("/declare?set=shop&topic={topic}&channel=old"));
        for (nsqd, channel) in nsqds.iter_mut().zip(["old", "old", "other"]) {
            nsqd.register_with_retry(&topic, channel);
        }
    }
    member.post_with_retry("/channel/delete?topic=t0&channel=old");
    member.post_with_retry("/channel/pin?topic=t1&channel=old");
    member.wait_until_committed();
    let file = member.data_path.with_file_name("topics.toml");
    std::fs::write(&file, "set = 'shop'\n[topics]\nmails = []\n").unwrap();
    let args = ["apply", file.to_str().unwrap(), "--prune", "--dry-run"];
    let output = assert_route_saves_requests(&member, "/coverage", &args);
    assert_eq!(
        output.stderr.matches("remains on 2 nsqds").count(),
        TOPICS - 2,
        "{output:?}"
    );
}
