//! Checks that any bytes from a client of the V1 port get the response that the protocol requires, and that no response
//! of an nsqd does harm.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a check says what it expects

use crate::nsqd::client::parse_refusal;
use crate::nsqd::client::stats::{NsqdStats, parse_publishers, parse_uptime};
use crate::nsqd::protocol::identify::{self, MAX_TOTAL_STRING_BYTES};
use crate::nsqd::protocol::is_valid_name;
use crate::nsqd::protocol::{Action, Decoder, MAX_LINE_BYTES};
use crate::text::escape::needs_escape;

/// The codes of all errors.
const CODES: [&str; 5] = [
    "E_INVALID ",
    "E_BAD_TOPIC ",
    "E_BAD_CHANNEL ",
    "E_BAD_BODY ",
    "E_BAD_PROTOCOL",
];

/// Serves a connection that sends these bytes and then closes.
pub fn v1_connection(input: &[u8]) {
    let actions = serve(input, input.len());
    assert_eq!(actions, serve(input, 1), "sent byte by byte");
    let (last, others) = actions.split_last().expect("the connection ends");
    match last {
        Action::Close => {}
        Action::Fail(error) => {
            let text = error.to_bytes();
            let has = |code: &&str| text.starts_with(code.as_bytes());
            assert!(CODES.iter().any(has), "{error:?}");
            assert!(text.len() < MAX_LINE_BYTES + 100);
        }
        other => panic!("{other:?} does not end the connection"),
    }
    let mut identified = false;
    for action in others {
        match action {
            Action::Ping => {}
            Action::Identify(..) => assert!(!std::mem::replace(&mut identified, true)),
            Action::Register(topic, channel) | Action::Unregister(topic, channel) => {
                let mut names = [topic].into_iter().chain(channel);
                assert!(identified && names.all(|name| is_valid_name(name.as_bytes())));
            }
            Action::Fail(_) | Action::Close => {
                panic!("{action:?} does not end the connection")
            }
        }
    }
}

/// The actions of a connection whose bytes arrive in chunks of this size.
fn serve(input: &[u8], piece: usize) -> Vec<Action> {
    let mut session = Decoder::new();
    let mut actions = Vec::new();
    for piece in input.chunks(piece.max(1)) {
        session.receive(piece);
        actions.extend(std::iter::from_fn(|| session.next_action()));
    }
    session.end_of_input();
    actions.extend(std::iter::from_fn(|| session.next_action()));
    actions
}

/// Parses the body of an IDENTIFY. What is accepted must be parsed in the same way again.
pub fn identify_body(input: &[u8]) {
    let Ok((producer, info)) = identify::parse(input) else {
        return;
    };
    let texts = [
        &producer.broadcast_address,
        &info.hostname,
        &info.version,
        &info.topology_zone,
        &info.topology_region,
    ];
    assert!(texts.into_iter().map(String::len).sum::<usize>() <= MAX_TOTAL_STRING_BYTES);
    let again = serde_json::json!({
        "broadcast_address": producer.broadcast_address,
        "tcp_port": producer.tcp_port,
        "http_port": info.http_port,
        "version": info.version,
        "hostname": info.hostname,
        "topology_zone": info.topology_zone,
        "topology_region": info.topology_region,
    });
    let again = identify::parse(again.to_string().as_bytes());
    assert_eq!(again, Ok((producer, info)));
}

/// Parses a response of an nsqd's /stats in every way.
pub fn nsqd_stats(input: &[u8]) {
    let assert_quotable = |text: &str| assert!(text.len() < 1200 && !text.contains(needs_escape));
    parse_uptime(input);
    assert_quotable(&parse_refusal(4151, 500, input).to_string());
    let publishers = parse_publishers(input).unwrap_or_else(|error| vec![error]);
    publishers.iter().for_each(|text| assert_quotable(text));
    let stats = match NsqdStats::parse(input, None) {
        Ok(stats) => stats,
        Err(error) => return assert_quotable(&error),
    };
    stats.received();
    assert_quotable(stats.illness().unwrap_or_default());
    for topic in &stats.topics {
        assert!(is_valid_name(topic.name.as_bytes()) && stats.topic(&topic.name).is_some());
        for channel in &topic.channels {
            assert!(is_valid_name(channel.name.as_bytes()) && topic.has_channel(&channel.name));
            channel.messages();
        }
    }
}

#[test]
fn seeds() {
    use raftlookupd_test_kit::seeds;

    let body = br#"{"broadcast_address":"h1","hostname":"box","http_port":4151,"tcp_port":4150,"version":"1.3.0"}"#;
    let unusual = br#"{"Broadcast_Address":"\ud800h\ud83d\ude00","tcp_port":-1,"tcp_port":null,"http_port":1,"version":"\\","topology_zone":"z","topology_region":"r","x":[{"y":1.5e3}]}"#;
    seeds::run(
        "identify_body",
        identify_body,
        &[body.to_vec(), unusual.to_vec()],
    );

    let length = u32::try_from(body.len()).unwrap().to_be_bytes();
    let identify = [b"  V1IDENTIFY\n", &length[..], body].concat();
    let after = |lines: &str| [&identify[..], lines.as_bytes()].concat();
    let connections = [
        after("REGISTER t c#ephemeral\r\nREGISTER t\nPING\nUNREGISTER t c\nUNREGISTER t\n"),
        after("REGISTER t c*\n"),
        "  V1 PING\u{a0}\nREGISTER t\n".into(),
        b"GET /ping HTTP/1.1\r\n\r\n".to_vec(),
    ];
    seeds::run("v1_connection", v1_connection, &connections);

    let responses = [
        r#"{"health":"NOK \u001b[2J","producers":[{"remote_address":"a\nb"}],"topics":[{"topic_name":"t","depth":-1,"message_count":3,"paused":true,"channels":[{"channel_name":"c","depth":1,"in_flight_count":2,"deferred_count":3,"client_count":1,"clients":[{}]}]}]}"#,
        r#"{"health":{"":{"":{"":0}}},"producers":[[],{}],"topics":[["a",0,0,[{}],false,[["b",0,0,0,0,0,[]]]]]}"#,
        r#"{"topics":[{"topic_name":"\u001b","depth":0,"channels":null}]}"#,
        r#"{"message":"TLS_REQUIRED\r","https_port":4152}"#,
        "nsqd v1.3.0\nuptime 1h0m2.5s\n\nHealth: OK",
    ];
    seeds::run("nsqd_stats", nsqd_stats, &responses.map(Vec::from));
}
