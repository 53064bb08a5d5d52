//! Tests the web UI in a browser, including while the leader is killed.

use std::ffi::OsString;

use raftlookupd::cli::{CliAction, select_action};
use serde_json::json;

use crate::support::browser::{Browser, REMOTE_HOST};
use crate::support::cli::new_token;
use crate::support::cluster::Cluster;
use crate::support::member::{Member, WITHOUT_REPAIRS};
use crate::support::nsqd::nsqd_http_port;
use crate::support::wait_until;

#[test]
fn the_ui_follows_the_cluster() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::prepare(3, &[]);
    // The first page must warn of this member.
    cluster.members[2].add_flag(WITHOUT_REPAIRS);
    cluster.start_and_wait();
    let leader = cluster.leader();
    let (here, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let _h1 = cluster.members[here].register_nsqd("h1", "orders", "billing");

    let page = format!("http://127.0.0.1:{}/ui", cluster.members[here].http_port);
    browser.open(&page);
    browser.wait_for_texts(&["All members are up to date", "3 of 3", "repairs are off"]);
    browser.evaluate("document.querySelector('nav a[href=\"#/topics\"]').click()");
    browser.wait_for_texts(&["orders", "h1:4150", "1 topic"]);
    browser
        .evaluate("[...document.querySelectorAll('a')].find((a) => a.text === 'orders').click()");
    browser.wait_for_texts(&["live", "billing", "it is connected to"]);

    cluster.members[leader].kill();
    let _h2 = cluster.members[other].register_nsqd("h2", "orders", "");
    browser.wait_for_texts(&["live", "h1:4150", "h2:4150"]);
    browser.evaluate(
        "document.querySelector('#explain input').value = 'h2:4150'; \
         document.querySelector('#explain button').click()",
    );
    browser.wait_for_texts(&["h2:4150 is listed for orders: it is connected to"]);
    browser.evaluate("location.hash = '#/'");
    browser.wait_for_texts(&[
        "degraded",
        "2 of 3",
        "voter",
        "is unreachable",
        "still work",
    ]);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);

    cluster.members[other].kill();
    browser.wait_for_texts(&["No quorum.", "Lookups still work", "1 of 3"]);
    browser.evaluate("location.hash = '#/topics/orders'");
    browser.wait_for_texts(&[
        "No quorum.",
        "stale by",
        "h1:4150",
        "which has been away for",
    ]);

    browser.evaluate("location.hash = '#/'");
    browser.wait_for_texts(&["1 of 3"]);
    cluster.members[here].kill();
    wait_until("the outdated count of members is gone", || {
        browser.evaluate("document.body.innerText.includes('1 of 3')") == false
    });
    browser.wait_for_texts(&["state unknown"]);
}

#[test]
fn the_ui_names_the_nsqds_whose_members_are_all_away() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::prepare(3, &[]);
    // The second member hides the nsqd, while the first still lists it.
    cluster.members[1].add_flag("--inactive-producer-timeout=1s");
    cluster.start_and_wait();
    let _nsqd = cluster.members[2].register_nsqd("h1", "orders", "");
    cluster.members[2].kill();
    for (member, consequence) in [(0, "after 5 min"), (1, "is hidden from lookups")] {
        browser.open(&ui_url(&cluster.members[member], ""));
        for (view, text) in [("nsqds", "nsqds update --yes"), ("", "Failure tolerance")] {
            browser.evaluate(&format!("location.hash = '#/{view}'"));
            browser.wait_for_texts(&[
                "h1:4150 is connected to no working member",
                "load balancer",
                "except for the nsqds",
                consequence,
                text,
            ]);
        }
    }
    browser.wait_for_texts(&["1 1 hidden"]);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn the_ui_marks_pending_nsqds_in_every_view() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut cluster = Cluster::start(3, &[]);
    let [_h1, mut h2] =
        ["h1", "h2"].map(|host| cluster.members[0].register_nsqd(host, "orders", ""));
    cluster.kill_majority();
    // h1 is committed, h2 has a pending topic, and nothing of h3 is committed.
    let mut h3 = cluster.members[0].connect_nsqd("h3");
    h2.register("refunds", "").unwrap();
    h3.register("orders", "").unwrap();

    browser.open(&ui_url(&cluster.members[0], ""));
    browser.wait_for_texts(&["3 2 pending"]);
    for (view, expected) in [
        ("nsqds", "h2:4150,h3:4150"),
        ("nsqds/h2:4150", "h2:4150,refunds"),
        ("topics", "orders,refunds"),
        ("topics/orders", "h3:4150"),
        ("explain/orders/h3:4150", "h3:4150"),
    ] {
        browser.evaluate(&format!("location.hash = '#/{view}'"));
        let marked = "[...document.querySelectorAll('main h1, main tbody tr')]\
                      .filter((line) => line.querySelector('.tag') && /pending/.test(line.innerText))\
                      .map((line) => line.innerText.split(/\\s/)[0]).join()";
        wait_until(&format!("{view} marks {expected}"), || {
            browser.evaluate(marked) == expected
        });
    }
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the memory limit")]
fn the_ui_names_alarms() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let mut member = Member::single(&["--max-memory-bytes=1"]);
    member.start();
    member.get_with_retry("/readyz");
    browser.open(&ui_url(&member, ""));
    browser.wait_for_texts(&["memory almost full (read-only)", "lookups still work"]);
}

#[test]
fn the_ui_shows_who_changed_what() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let member = Member::start_single(&[]);
    member.wait_for_history();
    for target in [
        "/topic/create?topic=reports",
        "/topic/create?topic=archive",
        "/topic/pin?topic=archive",
        "/declare?set=shop&topic=orders&channel=billing",
    ] {
        member.post_ok(target);
    }
    browser.open(&ui_url(&member, "#/events"));
    browser.wait_for_texts(&[
        "topic archive was pinned by the HTTP client 127.0.0.1",
        "topic reports was created by the HTTP client 127.0.0.1",
    ]);
    // An event that arrives while the page is open is shown first.
    member.post("/topic/delete?topic=reports").unwrap();
    wait_until("the deletion is the first event", || {
        let first = browser.evaluate("document.querySelector('tbody tr').innerText");
        let first = first.as_str().unwrap_or_default();
        first.contains("topic reports was deleted")
    });
    browser.evaluate(
        "const state = document.querySelector('[name=state]'); state.value = 'by nsqds'; \
         state.dispatchEvent(new Event('input', { bubbles: true }))",
    );
    browser.wait_for_texts(&["No event matches."]);
    browser.evaluate("location.hash = '#/topics'");
    browser.wait_for_texts(&["no nsqds pinned", "no nsqds declared"]);
    browser.evaluate("location.hash = '#/idle'");
    browser.wait_for_texts(&["They are kept indefinitely", "Pinned", "archive"]);
    assert_eq!(browser.evaluate("document.title"), "Idle · a");
    member.post_ok("/topic/delete?topic=orders");
    let missing = "Declared, but deleted: channel billing of orders (set shop)";
    browser.wait_for_texts(&[missing, "declared by shop deleted"]);
    browser.evaluate("location.hash = '#/topics/orders'");
    browser.wait_for_texts(&[missing, "This topic does not exist"]);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn addresses_that_are_not_hosts_are_shown_as_plain_text() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let member = Member::start_single(&[]);
    let hosts = [
        "h1",
        "::1",
        "<img src=x>",
        "javascript:alert(1)//",
        "h1/?",
        "a@h1",
        r"h\u202e1",
    ];
    let nsqds = hosts.map(|host| member.connect_nsqd(host));
    browser.open(&ui_url(&member, "#/nsqds"));
    browser.wait_for_texts(&[
        "<img src=x>:4150",
        "javascript:alert(1)//:4150",
        r"h\u{202e}1:4150",
    ]);
    let links = "[...document.querySelectorAll('main a:not([href^=\"#\"])')]\
                 .map((a) => `${a.href} ${a.rel}`).sort().join()";
    assert_eq!(
        browser.evaluate(links),
        format!(
            "http://[::1]:{port}/stats?format=text noopener noreferrer,\
             http://h1:{port}/stats?format=text noopener noreferrer",
            port = nsqd_http_port()
        )
    );
    assert_eq!(
        browser.evaluate("document.querySelectorAll('main img').length"),
        0
    );
    drop(nsqds);
}

#[test]
fn the_ui_prompts_for_a_token() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("auth.toml");
    std::fs::write(&file, "anonymous = []\n").unwrap();
    let token = new_token(&file, "operator", "read");
    let mut member = Member::single(&[&format!("--auth-file={}", file.display())]);
    member.start();
    member.get_with_retry("/readyz");
    let mut nsqd = member.connect_nsqd("h1");
    nsqd.register_with_retry("orders", "billing");
    let url = ui_url(&member, "#/topics/orders");
    browser.open(&url.replace("127.0.0.1", REMOTE_HOST));
    browser.wait_for_texts(&["Sign in", "This connection is not encrypted."]);
    browser.open(&url);
    wait_until("the form on loopback has no warning", || {
        browser.evaluate("document.querySelector('#login')?.innerText.includes('encrypted')")
            == false
    });
    browser.wait_for_texts(&[
        "token required",
        "This member requires a token with the read scope.",
    ]);
    let submit = |token: &str| {
        format!(
            "document.querySelector('#login input').value = '{token}'; \
             document.querySelector('#login button').click()"
        )
    };
    // A browser refuses to send this in a header.
    browser.evaluate(&submit("rlk_…"));
    browser.wait_for_texts(&["That token is invalid or has expired."]);
    browser.evaluate(&submit(&token));
    browser.wait_for_texts(&["members healthy", "live", "h1:4150", "billing"]);
}

fn ui_url(member: &Member, view: &str) -> String {
    format!("http://127.0.0.1:{}/ui{view}", member.http_port)
}

#[test]
fn the_ui_shows_an_unregistration_once() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let cluster = Cluster::start(3, &[]);
    cluster.register_and_unregister("orders");
    for (page, heading) in [
        ("#/events", "Topic or nsqd"),
        ("#/topics/orders", "Recent events"),
    ] {
        browser.open(&ui_url(&cluster.members[0], page));
        browser.wait_for_texts(&[heading, "was unregistered"]);
        assert_eq!(
            browser.evaluate("document.body.innerText.match(/was unregistered/g).length"),
            1
        );
    }
}

#[test]
fn the_ui_marks_a_gap_until_it_is_closed() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let member = Member::start_single(&[]);
    member.post_with_retry("/declare?set=shop&topic=orders&channel=-billing");
    member.post_with_retry("/declare?set=shop&topic=audit&channel=archive");
    let mut lacking = member.register_nsqd("<i>h1", "orders", "shipping");
    let _lacking_another = member.register_nsqd("::2", "audit", "");
    let mut complete = member.register_nsqd("h3", "orders", "-billing");
    complete.register_with_retry("orders", "shipping");
    // Gives the first word of each marked channel and row.
    let marked = "[...document.querySelectorAll('tbody tr')]\
                  .filter((line) => line.querySelector('.tag.warning'))\
                  .map((line) => line.innerText.split(/\\s/)[0]).sort().join()";
    for (page, expected) in [
        ("", ""),
        ("#/topics", "audit,orders"),
        ("#/nsqds", "::2:4150,<i>h1:4150"),
        ("#/nsqds/<i>h1:4150", "orders"),
        ("#/topics/orders", "-billing,<i>h1:4150"),
    ] {
        browser.open(&ui_url(&member, page));
        browser.wait_for_texts(&["channel -billing of orders is missing on 1 nsqd: <i>h1:4150"]);
        wait_until(&format!("{page} marks {expected}"), || {
            browser.evaluate(marked) == expected
        });
        let shows_all = !page.contains("h1") && !page.contains("orders");
        let shows_other =
            browser.evaluate("document.body.innerText.includes('of audit is missing')");
        assert_eq!(shows_other, shows_all, "{page}");
    }

    let command = browser.evaluate("document.querySelector('.command').innerText");
    let expected = "raftlookupd channel create --on-nsqds -- orders -billing";
    assert_eq!(command, expected);
    let parsed = select_action(expected.split(' ').skip(1).map(OsString::from));
    assert!(matches!(parsed, Ok(CliAction::RunCommand(_))));

    lacking.register_with_retry("orders", "-billing");
    wait_until("the warning and the marks are gone", || {
        browser.evaluate("document.querySelector('main .warning') === null") == true
    });
}

/// Waits until the rows of a table have these texts. The text of a warning is followed by `(!)`.
fn wait_for_rows(browser: &mut Browser, table: &str, columns: usize, expected: &[&str]) {
    let rows = format!(
        "[...document.querySelectorAll('[data-table={table}] tbody tr')].map((row) => {{\
           const copy = row.cloneNode(true);\
           copy.querySelectorAll('.warning').forEach((tag) => tag.append('(!)'));\
           const cells = [...copy.cells].slice(0, {columns});\
           return cells.map((cell) => cell.textContent).filter(Boolean).join(' | ');\
         }})"
    );
    wait_until(&format!("{table} has the rows {expected:?}"), || {
        browser.evaluate(&rows) == json!(expected)
    });
}

#[test]
fn the_ui_shows_which_channels_get_all_messages() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let member = Member::start_single(&[]);
    member.post_with_retry("/declare?set=shop&topic=orders&channel=billing");
    member.post_with_retry("/channel/create?topic=orders&channel=shipping");
    member.post_with_retry("/channel/pin?topic=orders&channel=shipping");
    member.post_with_retry("/declare?set=shop&topic=unused&channel=archive");
    // More nsqds lack a channel than the ten that /gaps names.
    let mut hosts = Vec::from_iter((1..=11).map(|number| format!("h{number}")));
    hosts.splice(0..0, ["::2".into(), "<i>h".into()]);
    let register = |host: &String| member.register_nsqd(host, "orders", "billing");
    let mut lacking = Vec::from_iter(hosts.iter().map(register));
    let mut first = member.register_nsqd("first", "orders", "billing");
    first.register_with_retry("orders", "fraud");
    first.register_with_retry("orders", "tail#ephemeral");
    first.register_with_retry("mails", "tail#ephemeral");
    lacking[0].register_with_retry("mails", "");

    browser.open(&ui_url(&member, "#/topics"));
    let topics = [
        "orders | in use 2 missing channels(!) channel pinned declared",
        "mails | in use",
        "unused | no nsqds declared",
    ];
    wait_for_rows(&mut browser, "topics", 2, &topics);
    browser.evaluate(
        "const state = document.querySelector('[name=state]'); state.value = 'with missing channels'; \
         state.dispatchEvent(new Event('input', { bubbles: true }))",
    );
    wait_for_rows(&mut browser, "topics", 1, &["orders"]);

    browser.evaluate("location.hash = '#/topics/unused'");
    let unused = ["archive | no connected nsqds | declared by shop"];
    wait_for_rows(&mut browser, "channels", 4, &unused);
    browser.evaluate("location.hash = '#/topics/orders'");
    let channels = [
        "shipping | on 0 of 14 nsqds(!) gets no messages(!) | not declared | 14 nsqds",
        "fraud | on 1 of 14 nsqds(!) | not declared | 13 nsqds",
        "billing | on 14 of 14 nsqds | declared by shop",
        "tail#ephemeral | on 1 of 14 nsqds | not declared | 13 nsqds",
    ];
    wait_for_rows(&mut browser, "channels", 4, &channels);
    browser.wait_for_texts(&["Missing channels\n2"]);

    browser.evaluate("document.querySelector('a[href$=\"/fraud\"]').click()");
    let addresses = Vec::from_iter(hosts.iter().map(|host| format!("{host}:4150")));
    let addresses = Vec::from_iter(addresses.iter().map(String::as_str));
    wait_for_rows(&mut browser, "missing", 1, &addresses);
    browser.wait_for_texts(&["raftlookupd channel create --on-nsqds orders fraud"]);

    // A new claim does not change the lookup, so the topic's page has to notice it by itself.
    browser.evaluate("location.hash = '#/topics/orders'");
    wait_for_rows(&mut browser, "channels", 4, &channels);
    for nsqd in &mut lacking {
        nsqd.register_with_retry("orders", "fraud");
    }
    browser.wait_for_texts(&["Missing channels\n1"]);
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn the_first_page_leads_to_incomplete_channels_and_only_a_gap_changes_the_badge() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let wait_for_badge = |browser: &mut Browser, class: &str| {
        wait_until(class, || {
            browser.evaluate("document.getElementById('state').className") == class
        });
    };
    let member = Member::start_single(&[]);
    let [mut first, mut second] =
        ["h1", "h2"].map(|host| member.register_nsqd(host, "orders", "billing"));
    first.register_with_retry("orders", "fraud");
    first.register_with_retry("mails", "tail#ephemeral");
    second.register_with_retry("mails", "");

    browser.open(&ui_url(&member, "#/"));
    browser.wait_for_texts(&[
        "1 topic has missing channels.",
        "All members are up to date",
    ]);
    let says_healthy = "/healthy/i.test(document.querySelector('main').innerText)";
    assert_eq!(browser.evaluate(says_healthy), false);
    wait_for_badge(&mut browser, "badge good");
    browser.evaluate("document.querySelector('.banner a').click()");
    wait_for_rows(&mut browser, "topics", 1, &["orders"]);
    browser.wait_for_texts(&["1 topic has missing channels.", "1 of 2 topics"]);

    browser.evaluate("location.hash = '#/events'");
    member.post_with_retry("/declare?set=shop&topic=orders&channel=fraud");
    wait_for_badge(&mut browser, "badge warning");
    second.register_with_retry("orders", "fraud");
    wait_for_badge(&mut browser, "badge good");
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn idle_means_the_same_in_all_views() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    // The leader looks for idle names ten times in each retention period.
    let member = Member::start_single(&["--registration-retention=60s"]);
    member.wait_for_history();
    member.post_ok("/declare?set=shop&topic=audit");
    member.post_ok("/channel/create?topic=orders&channel=billing");
    let _nsqd = member.register_nsqd("h1", "orders", "shipping");
    member.post_ok("/topic/create?topic=reports");

    browser.open(&ui_url(&member, "#/topics"));
    let topics = [
        "orders | in use 1 missing channel(!)",
        "audit | no nsqds declared",
        "reports | idle",
    ];
    wait_for_rows(&mut browser, "topics", 2, &topics);
    browser.evaluate("location.hash = '#/idle'");
    browser.wait_for_texts(&["They are removed after "]);
    wait_for_rows(
        &mut browser,
        "idle",
        2,
        &["orders | billing", "reports | –"],
    );
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}

#[test]
fn the_filter_of_topics_finds_channels() {
    let Some(mut browser) = Browser::start() else {
        return;
    };
    let member = Member::start_single(&[]);
    member.post_with_retry("/channel/create?topic=orders&channel=Billing");
    member.post_with_retry("/channel/create?topic=orders&channel=shipping");
    member.post_with_retry("/channel/create?topic=audit&channel=archive");
    browser.open(&ui_url(&member, "#/topics"));
    browser.wait_for_texts(&["2 topics"]);
    browser.evaluate(
        "const filter = document.querySelector('[name=filter]'); filter.value = 'bill'; \
         filter.dispatchEvent(new Event('input', { bubbles: true }))",
    );
    browser.wait_for_texts(&["1 of 2 topics"]);
    let row = browser.evaluate("document.querySelector('tbody th').innerText");
    assert_eq!(row, "orders\nBilling");
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);
}
