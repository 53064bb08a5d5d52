//! Tests that the live environment reaches a real owner, registry, data path and HTTP server.
//!
//! The simulations replace this type. The methods whose effect needs whole members are tested in `tests/`: deletions in
//! `long/nsqd/member_deletions.rs`, closes in `long/nsqd/adoption.rs`, and the start in `members/nsqd/restarted.rs`.

use axum::Router;
use axum::extract::RawQuery;
use axum::routing::get;
use raftlookupd_raft::storage::registry::values::PeerInfo;
use raftlookupd_test_kit::nsqd::Topic;
use serde_json::json;
use tokio::net::TcpListener;

use super::*;
use crate::metrics::Metrics;
use crate::nsqd::owner::OwnerSettings;
use crate::security::tls::cli_client_config;
use crate::tests::start_single_node;

const INACTIVE_PRODUCER_TIMEOUT: Duration = Duration::from_secs(60);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Also returns the sender with which its registry loads.
fn environment() -> (LiveEnvironment, watch::Sender<Option<NodeHandle>>) {
    let (loaded, node) = watch::channel(None);
    let owner = OwnerHandle::new(
        OwnerSettings::with_timeout(INACTIVE_PRODUCER_TIMEOUT),
        node.clone(),
        Arc::new(Metrics::new()),
    );
    let tls = watch::channel(cli_client_config(None, None).unwrap()).1;
    (LiveEnvironment::new(owner, node, tls, None), loaded)
}

fn nsqd_id() -> ProducerId {
    ProducerId {
        // No member dials an address that is not usable.
        broadcast_address: "0.0.0.0".into(),
        tcp_port: 4150,
    }
}

/// Serves an nsqd whose topic `orders` has this many channels.
async fn serve_nsqd(channels: usize) -> Target {
    let info = json!({ "version": "", "broadcast_address": "0.0.0.0", "tcp_port": 4150, "start_time": 77 });
    let mut topic = Topic::default();
    for number in 0..channels {
        topic.create_channel(&format!("c{number}"));
    }
    let stats = json!({ "topics": [topic.stats("orders")] }).to_string();
    let respond = async move |RawQuery(query): RawQuery| match query.unwrap() {
        query if !query.contains("topic=orders") => String::new(),
        query if query.contains("format=text") => "uptime 7s".into(),
        _ => stats,
    };
    let router = Router::new()
        .route("/info", get(info.to_string()))
        .route("/stats", get(respond));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let info = PeerInfo {
        http_port: listener.local_addr().unwrap().port().into(),
        ..PeerInfo::default()
    };
    tokio::spawn(axum::serve(listener, router).into_future());
    Target::new(&nsqd_id(), &info, "127.0.0.1:1", None)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_registry_is_known_and_confirmed_only_once_it_has_loaded() {
    let (environment, loaded) = environment();
    assert!(
        !environment.is_caught_up() && !environment.confirm_registry(CONFIRMATION_TIMEOUT).await
    );
    assert_eq!(environment.member_and_time(), None);

    let dir = tempfile::tempdir().unwrap();
    let node = start_single_node(dir.path()).await;
    loaded.send_replace(Some(node.clone()));
    assert!(environment.is_caught_up() && environment.confirm_registry(CONFIRMATION_TIMEOUT).await);
    let before = node.now();
    let (member, time) = environment.member_and_time().unwrap();
    assert!(member == node.member_id() && (before..=node.now()).contains(&time));
    assert_eq!(environment.members()[0].name, "m1");
    assert_eq!(
        environment.read_registry(|db| db.totals().producers),
        Some(0)
    );
    assert!(environment.read_owner(|_, db| db.is_some()));
}

#[tokio::test]
async fn a_topic_is_withheld_served_and_released_at_the_owner() {
    let (environment, _loaded) = environment();
    let identify = environment
        .owner
        .identify(nsqd_id(), PeerInfo::default(), "127.0.0.1:1".into());
    let (open, topic) = (identify.await, Arc::from("orders"));
    let is_withheld = || environment.read_owner(|owner, _| owner.is_withheld(open.session, &topic));
    environment.withhold(open.session, &topic);
    assert!(is_withheld());
    let changes = [(); 2].map(|()| environment.serve_withheld(open.session, &topic));
    assert_eq!(changes, [true, false]);
    environment.stop_withholding(open.session, &topic);
    assert!(!is_withheld());
}

#[tokio::test]
async fn notes_are_stored_in_the_data_path_once_it_is_open() {
    let ((environment, _loaded), dir) = (environment(), tempfile::tempdir().unwrap());
    let notes = vec![PauseNote {
        target: Target::new(&nsqd_id(), &PeerInfo::default(), "127.0.0.1:1", None),
        topic: "orders".into(),
        is_for_gap: false,
    }];
    environment.save_pauses(notes.clone()).await.unwrap_err();
    let visits = Visits::new(environment, 1, 0, Arc::new(Metrics::new()));
    visits.open_data_path(dir.path()).await;
    visits.environment.save_pauses(notes).await.unwrap();
    assert_eq!(&*PauseFile::new(dir.path()).load()[0].topic, "orders");
}

#[tokio::test]
async fn an_nsqd_tells_its_process_and_its_statistics_however_large() {
    let (environment, _loaded) = environment();
    for channels in [1, 2_000] {
        let client = environment
            .connect(&serve_nsqd(channels).await)
            .await
            .unwrap();
        assert_eq!(environment.ip_of(&client), IpAddr::from([127, 0, 0, 1]));
        assert_eq!(environment.start_time(&client), Some(77));
        assert_eq!(
            environment.uptime(&client, "orders").await,
            Ok(Some(Duration::from_secs(7)))
        );
        let stats = environment.stats(&client, "orders").await.unwrap();
        assert_eq!(stats.topic("orders").unwrap().channels.len(), channels);
    }
}

#[tokio::test]
async fn a_starting_member_asks_no_source_address_that_another_nsqd_shares() {
    let ((environment, _loaded), target) = (environment(), serve_nsqd(0).await);
    assert!(environment.connect_beside(&target, None).await.is_ok());
    let other = ProducerId {
        tcp_port: 5150,
        ..nsqd_id()
    };
    let refused = environment.connect_beside(&target, Some(&other)).await;
    let error = refused.err().unwrap().to_string();
    assert!(error.contains(":5150 also connects from there"), "{error}");
}

#[tokio::test]
async fn a_name_resolves() {
    let ips = environment().0.resolve("localhost").await;
    assert!(ips.first().is_some_and(IpAddr::is_loopback), "{ips:?}");
}
