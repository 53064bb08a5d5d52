//! Simulates an attacker who relays all messages between members that know the secret. The attacker records, replays,
//! reflects, reorders and changes messages, and delivers them to any connection. No end may ever accept a record that
//! its counterpart has not sent at that position.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;

const OLD_SECRET: &str = "an old secret with forty characters, yes";
const NEW_SECRET: &str = "a new secret that has forty-one characters";

/// The secret file at each step of a rotation.
const ROTATION: [&[&str]; 4] = [
    &[OLD_SECRET],
    &[OLD_SECRET, NEW_SECRET],
    &[NEW_SECRET, OLD_SECRET],
    &[NEW_SECRET],
];

fn secret(lines: &[&str]) -> ClusterSecret {
    ClusterSecret::parse(&lines.join("\n")).unwrap()
}

/// The progress of one end through the protocol.
enum State {
    /// The client has sent its nonce, or the server waits for one.
    Started,
    /// The client has sent its proof.
    ProofSent(SessionKey),
    /// The server has sent its nonce. It knows the client's.
    Challenged(Nonce),
    /// Both have proved the secret.
    Open(RecordAuthenticator),
    Closed,
}

/// One end of one connection, and what it has sent and accepted since the proof.
struct Endpoint {
    side: Side,
    secret: ClusterSecret,
    nonce: Nonce,
    /// Both nonces, once they are known: the client's first.
    nonces: Option<(Nonce, Nonce)>,
    state: State,
    sent: Vec<Vec<u8>>,
    accepted: Vec<Vec<u8>>,
}

/// What the attacker can record and deliver.
#[derive(Clone, Debug, PartialEq)]
enum Message {
    Nonce(Nonce),
    Proof(Tag),
    Record(Vec<u8>, Tag),
}

impl Endpoint {
    fn new(end: Side, random: &mut StdRng) -> Endpoint {
        Endpoint {
            side: end,
            secret: secret(ROTATION.choose(random).unwrap()),
            nonce: random.random(),
            nonces: None,
            state: State::Started,
            sent: Vec::new(),
            accepted: Vec::new(),
        }
    }

    fn is_open(&self) -> bool {
        matches!(self.state, State::Open(_))
    }

    fn send_record(&mut self, record: Vec<u8>) -> Option<Message> {
        let State::Open(authenticator) = &mut self.state else {
            return None;
        };
        let tag = authenticator.sign_next(&record);
        self.sent.push(record.clone());
        Some(Message::Record(record, tag))
    }

    /// Handles a message as the real ends do, and returns the response.
    fn receive(&mut self, message: Message) -> Option<Message> {
        let state = std::mem::replace(&mut self.state, State::Closed);
        match (self.side, state, message) {
            (Side::Client, State::Started, Message::Nonce(server)) => {
                let session = self.secret.client_session(&self.nonce, &server);
                let proof = session.proof(Side::Client);
                self.nonces = Some((self.nonce, server));
                self.state = State::ProofSent(session);
                Some(Message::Proof(proof))
            }
            (Side::Client, State::ProofSent(session), Message::Proof(proof)) => {
                if session.verify_proof(Side::Server, &proof) {
                    self.state = State::Open(session.into_authenticator(Side::Client));
                }
                None
            }
            (Side::Server, State::Started, Message::Nonce(client)) => {
                self.state = State::Challenged(client);
                Some(Message::Nonce(self.nonce))
            }
            (Side::Server, State::Challenged(client), Message::Proof(proof)) => {
                let session = self.secret.server_session(&client, &self.nonce, &proof)?;
                let proof = session.proof(Side::Server);
                self.nonces = Some((client, self.nonce));
                self.state = State::Open(session.into_authenticator(Side::Server));
                Some(Message::Proof(proof))
            }
            (_, State::Open(mut authenticator), Message::Record(record, tag)) => {
                if authenticator.verify_next(&record, &tag) {
                    self.accepted.push(record);
                    self.state = State::Open(authenticator);
                }
                None
            }
            _ => None,
        }
    }
}

/// A message of the attacker: a recorded one, sometimes changed, or a nonce of its own.
fn forge(sent_messages: &[Vec<Message>], random: &mut StdRng) -> Message {
    let recorded: Vec<&Message> = sent_messages.iter().flatten().collect();
    let mut wire = match recorded.choose(random) {
        Some(wire) if random.random_ratio(9, 10) => (*wire).clone(),
        _ => return Message::Nonce(random.random()),
    };
    if random.random_ratio(1, 4) {
        match &mut wire {
            Message::Nonce(bytes) | Message::Proof(bytes) => {
                bytes[random.random_range(0..TOKEN_BYTES)] ^= 1;
            }
            Message::Record(record, _) => record.push(b'!'),
        }
    }
    wire
}

/// Three clients dial three servers. The attacker mostly delivers what the other end has sent, so that connections make
/// progress. Returns the number of ends that have accepted a record.
fn attack(seed: u64) -> usize {
    let mut random = StdRng::seed_from_u64(seed);
    let ends = [Side::Client, Side::Server].into_iter().cycle().take(6);
    let mut endpoints: Vec<Endpoint> = ends.map(|end| Endpoint::new(end, &mut random)).collect();
    let mut sent_messages: Vec<Vec<Message>> = vec![Vec::new(); endpoints.len()];
    let mut delivered = vec![0; endpoints.len()];
    for (endpoint, sent_messages) in endpoints.iter().zip(&mut sent_messages) {
        if endpoint.side == Side::Client {
            sent_messages.push(Message::Nonce(endpoint.nonce));
        }
    }
    for step in 0..120_u32 {
        let at = random.random_range(0..endpoints.len());
        let response = if endpoints[at].is_open() && random.random_bool(0.5) {
            endpoints[at].send_record(format!("{at} says {step}").into_bytes())
        } else if random.random_ratio(1, 25) {
            endpoints[at].receive(forge(&sent_messages, &mut random))
        } else if let Some(next) = sent_messages[at ^ 1].get(delivered[at]) {
            delivered[at] += 1;
            endpoints[at].receive(next.clone())
        } else {
            None
        };
        sent_messages[at].extend(response);
    }
    check(&endpoints, seed)
}

/// An end has only accepted what the other end of the same connection has sent, in that order.
fn check(endpoints: &[Endpoint], seed: u64) -> usize {
    let mut pairs = 0;
    for endpoint in endpoints {
        let counterparts: Vec<&Endpoint> = endpoints
            .iter()
            .filter(|other| {
                other.side != endpoint.side
                    && other.nonces.is_some()
                    && other.nonces == endpoint.nonces
            })
            .collect();
        let proved =
            endpoint.is_open() || !endpoint.accepted.is_empty() || !endpoint.sent.is_empty();
        if !proved {
            continue;
        }
        assert_eq!(counterparts.len(), 1, "seed {seed}: nobody has proved it");
        let accepted = endpoint.accepted.as_slice();
        let sent = &counterparts[0].sent;
        assert!(sent.starts_with(accepted), "seed {seed}: {accepted:?}");
        pairs += usize::from(!accepted.is_empty());
    }
    pairs
}

#[test]
fn an_attacker_can_only_deliver_or_withhold() {
    let pairs: usize = (0..2000).map(attack).sum();
    assert!(
        pairs > 1000,
        "the attacker hardly ever let members talk: {pairs}"
    );
}

/// Whether a client and a server with these secret files authenticate each other.
fn reaches(client: &[&str], server: &[&str]) -> bool {
    let (ours, theirs) = ([1; TOKEN_BYTES], [2; TOKEN_BYTES]);
    let session = secret(client).client_session(&ours, &theirs);
    secret(server)
        .server_session(&ours, &theirs, &session.proof(Side::Client))
        .is_some_and(|theirs| session.verify_proof(Side::Server, &theirs.proof(Side::Server)))
}

#[test]
fn a_secret_changes_in_steps_without_an_outage() {
    for pair in ROTATION.windows(2) {
        for (one, other) in [(pair[0], pair[1]), (pair[1], pair[0])] {
            assert!(reaches(one, other), "{one:?} to {other:?}");
        }
    }
    assert!(!reaches(&[OLD_SECRET], &[NEW_SECRET]) && !reaches(&[NEW_SECRET], &[OLD_SECRET]));
}

#[test]
fn secret_files_are_parsed() {
    for text in [
        OLD_SECRET,
        "\r\n an old secret with forty characters, yes \r\n\r\n",
    ] {
        assert!(secret(&[text]).alternate.is_none());
        assert!(reaches(&[text], &[OLD_SECRET]));
    }
    assert_eq!(format!("{:?}", secret(&[OLD_SECRET])), "ClusterSecret");
    // Base64 may begin like this.
    ClusterSecret::parse(&format!("//{OLD_SECRET}")).unwrap();
}

#[test]
fn an_invalid_secret_file_is_refused_without_quoting_it() {
    let comment = "This file is managed by a tool, do not edit it";
    let comment_at = |line| format!("line {line} looks like a comment");
    let too_short = |number| format!("line {number} has fewer than 32 characters");
    for (text, reason) in [
        (String::new(), "it is empty".into()),
        ("\n \n".into(), "it is empty".into()),
        ("password".into(), too_short(1)),
        (format!("{OLD_SECRET}\nhunter2"), too_short(2)),
        (format!("{OLD_SECRET}\n\nhunter2"), too_short(3)),
        ([OLD_SECRET; 3].join("\n"), "it has 3 lines".into()),
        (
            [OLD_SECRET; 2].join("\r"),
            "line 1 has a carriage return".into(),
        ),
        (format!("# {comment}\n{OLD_SECRET}"), comment_at(1)),
        (format!("{OLD_SECRET}\n\n  #{comment}"), comment_at(3)),
        (format!("# short\n{OLD_SECRET}"), comment_at(1)),
        (format!("; {comment}\n{OLD_SECRET}"), comment_at(1)),
        (format!("// {comment}"), comment_at(1)),
    ] {
        let error = ClusterSecret::parse(&text).unwrap_err();
        assert!(error.starts_with(&reason), "{error}");
        for content in ["hunter2", "password", comment, OLD_SECRET] {
            assert!(!error.contains(content), "{error}");
        }
    }
}

#[test]
fn a_secret_has_at_least_32_characters_and_all_of_them_count() {
    ClusterSecret::parse(&"s".repeat(31)).unwrap_err();
    ClusterSecret::parse(&"s".repeat(32)).unwrap();
    let [one, other] = ["a", "A"].map(|last| "s".repeat(100) + last);
    assert!(!reaches(&[&one], &[&other]));
}

#[test]
fn a_record_is_valid_only_with_both_nonces_and_in_one_direction() {
    let end = |side, client, server| {
        let session =
            secret(&[OLD_SECRET]).client_session(&[client; TOKEN_BYTES], &[server; TOKEN_BYTES]);
        session.into_authenticator(side)
    };
    let tag = end(Side::Client, 1, 2).sign_next(b"vote");
    assert!(end(Side::Server, 1, 2).verify_next(b"vote", &tag));
    for (side, client, server) in [
        (Side::Client, 1, 2),
        (Side::Server, 3, 2),
        (Side::Server, 1, 3),
    ] {
        assert!(!end(side, client, server).verify_next(b"vote", &tag));
    }
}

mod proof {
    //! Tests authentication between ends with the same secret, different secrets, and no secret.

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::super::*;
    use crate::peer::identity::handshake::{
        self, HandshakeRequest, HandshakeResponse, PROTOCOL_VERSION, send,
    };
    use crate::tests::fixtures::{guest_request, local_identity};

    fn secret(letter: &str) -> ClusterSecret {
        ClusterSecret::parse(&letter.repeat(64)).unwrap()
    }

    type Outcome = Result<AuthenticatedStream<DuplexStream>, AuthError>;

    async fn authenticate_both(ours: &str, theirs: &str) -> (Outcome, Outcome) {
        let (client, server) = duplex(1000);
        let (ours, theirs) = (secret(ours), secret(theirs));
        tokio::join!(
            authenticate_as_client(client, &ours),
            authenticate_as_server(server, &theirs)
        )
    }

    #[tokio::test]
    async fn members_with_the_same_secret_can_talk() {
        let (client, server) = authenticate_both("a", "a").await;
        let (mut client, mut server) = (client.unwrap(), server.unwrap());
        client.write_all(b"vote").await.unwrap();
        client.flush().await.unwrap();
        let mut received = [0; 4];
        server.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"vote");
    }

    #[tokio::test]
    async fn members_with_different_secrets_are_told_at_both_ends() {
        let (client, server) = authenticate_both("a", "b").await;
        for refused in [client.err().unwrap(), server.err().unwrap()] {
            assert!(matches!(refused, AuthError::SecretMismatch), "{refused}");
        }
    }

    #[tokio::test]
    async fn a_member_with_a_secret_does_not_talk_to_one_without() {
        let (client, mut server) = duplex(1000);
        let without = async {
            let error = handshake::receive::<HandshakeRequest>(&mut server).await;
            let response = HandshakeResponse {
                from: local_identity(1).identity(),
                refusal: None,
                peer_record: None,
            };
            send(&mut server, PROTOCOL_VERSION, &response)
                .await
                .unwrap();
            error.unwrap_err().to_string()
        };
        let secret = secret("a");
        let (refused, told) = tokio::join!(authenticate_as_client(client, &secret), without);
        let refused = refused.err().unwrap().to_string();
        assert!(refused.contains("--cluster-secret-file"), "{refused}");
        assert_eq!(refused, told);
    }

    #[tokio::test]
    async fn a_client_without_a_secret_learns_only_that_it_needs_one() {
        let (mut client, server) = duplex(10_000);
        let request = guest_request(&local_identity(1));
        send(&mut client, PROTOCOL_VERSION, &request).await.unwrap();
        let refused = authenticate_as_server(server, &secret("a")).await;
        assert!(matches!(refused, Err(AuthError::NoSecret(_))));
        let response: HandshakeResponse = handshake::receive(&mut client).await.unwrap();
        assert_eq!(response.refusal, Some(ConnectionRefusal::SecretOnOneSide));
        let from = response.from;
        assert_eq!(from.name, ANONYMOUS_NAME);
        assert_eq!((from.instance, from.boot_id, from.feature_level), (0, 0, 0));
        assert_eq!(from.cluster_node_id, None);
        assert_eq!(from.software_version, "");
    }

    #[tokio::test]
    async fn an_unauthenticated_client_receives_nothing_that_depends_on_the_secret() {
        // A recorded proof, and garbage.
        for sent in [&[AUTH_MARKER; TOKEN_BYTES][..], &[], &[0; 3]] {
            let (mut client, server) = duplex(10_000);
            for body in [&[7; TOKEN_BYTES][..], sent] {
                send_bytes(&mut client, AUTH_MARKER, body).await.unwrap();
            }
            client.shutdown().await.unwrap();
            assert!(authenticate_as_server(server, &secret("a")).await.is_err());
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.unwrap();
            // A random nonce, and perhaps an empty refusal.
            let prelude = 7;
            assert!(
                received.len() <= prelude + TOKEN_BYTES + prelude,
                "{received:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_server_that_returns_the_proof_of_the_client_is_refused() {
        let (client, server) = duplex(1000);
        let (mut received, mut sent) = tokio::io::split(server);
        tokio::spawn(async move { tokio::io::copy(&mut received, &mut sent).await });
        let refused = authenticate_as_client(client, &secret("a")).await;
        assert!(matches!(refused, Err(AuthError::SecretMismatch)));
    }

    /// With a repeated nonce, a recording of the other end would be accepted again.
    #[tokio::test]
    async fn each_end_chooses_a_new_nonce_for_every_connection() {
        let mut nonces = std::collections::BTreeSet::new();
        for side in [Side::Client, Side::Client, Side::Server, Side::Server] {
            let (ours, mut theirs) = duplex(1000);
            send_bytes(&mut theirs, AUTH_MARKER, &[7; TOKEN_BYTES])
                .await
                .unwrap();
            theirs.shutdown().await.unwrap();
            let outcome = match side {
                Side::Client => authenticate_as_client(ours, &secret("a")).await,
                Side::Server => authenticate_as_server(ours, &secret("a")).await,
            };
            assert!(outcome.is_err());
            receive_prelude(&mut theirs).await.unwrap();
            assert!(
                nonces.insert(receive(&mut theirs).await.unwrap()),
                "{side:?}"
            );
        }
    }
}
