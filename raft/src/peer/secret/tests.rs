//! Simulates an attacker who relays all messages between members that know the secret. The attacker records, replays,
//! reflects, reorders and changes messages, and delivers them to any connection. No end may ever accept a record that
//! its counterpart has not sent at that position.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::*;

const OLD: &str = "an old secret with forty characters, yes";
const NEW: &str = "a new secret that has forty-one characters";

fn secret(lines: &[&str]) -> ClusterSecret {
    ClusterSecret::parse(&lines.join("\n")).unwrap()
}

/// The progress of one end through the protocol.
enum State {
    /// The client has sent its nonce, or the server waits for one.
    Begun,
    /// The client has sent its proof.
    Proved(BoundSecret),
    /// The server has sent its nonce. It knows the client's.
    Challenged(Nonce),
    /// Both have proved the secret.
    Open(Seal),
    Closed,
}

/// One end of one connection, and what it has sent and accepted since the proof.
struct Party {
    end: End,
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
enum Wire {
    Nonce(Nonce),
    Proof(Tag),
    Record(Vec<u8>, Tag),
}

impl Party {
    fn new(end: End, random: &mut StdRng) -> Party {
        let secrets = [&[OLD][..], &[OLD, NEW], &[NEW, OLD], &[NEW]];
        Party {
            end,
            secret: secret(secrets.choose(random).unwrap()),
            nonce: random.random(),
            nonces: None,
            state: State::Begun,
            sent: Vec::new(),
            accepted: Vec::new(),
        }
    }

    fn is_open(&self) -> bool {
        matches!(self.state, State::Open(_))
    }

    fn say(&mut self, record: Vec<u8>) -> Option<Wire> {
        let State::Open(seal) = &mut self.state else {
            return None;
        };
        let tag = seal.tag(&record);
        self.sent.push(record.clone());
        Some(Wire::Record(record, tag))
    }

    /// Handles a message as the real ends do, and returns the response.
    fn receive(&mut self, wire: Wire) -> Option<Wire> {
        let state = std::mem::replace(&mut self.state, State::Closed);
        match (self.end, state, wire) {
            (End::Client, State::Begun, Wire::Nonce(server)) => {
                let session = self.secret.dialled(&self.nonce, &server);
                let proof = session.proof(End::Client);
                self.nonces = Some((self.nonce, server));
                self.state = State::Proved(session);
                Some(Wire::Proof(proof))
            }
            (End::Client, State::Proved(session), Wire::Proof(proof)) => {
                if session.is_proof(End::Server, &proof) {
                    self.state = State::Open(session.into_seal(End::Client));
                }
                None
            }
            (End::Server, State::Begun, Wire::Nonce(client)) => {
                self.state = State::Challenged(client);
                Some(Wire::Nonce(self.nonce))
            }
            (End::Server, State::Challenged(client), Wire::Proof(proof)) => {
                let session = self.secret.accepted(&client, &self.nonce, &proof)?;
                let proof = session.proof(End::Server);
                self.nonces = Some((client, self.nonce));
                self.state = State::Open(session.into_seal(End::Server));
                Some(Wire::Proof(proof))
            }
            (_, State::Open(mut seal), Wire::Record(record, tag)) => {
                if seal.is_next(&record, &tag) {
                    self.accepted.push(record);
                    self.state = State::Open(seal);
                }
                None
            }
            _ => None,
        }
    }
}

/// A message of the attacker: a recorded one, sometimes changed, or a nonce of its own.
fn forge(said: &[Vec<Wire>], random: &mut StdRng) -> Wire {
    let recorded: Vec<&Wire> = said.iter().flatten().collect();
    let mut wire = match recorded.choose(random) {
        Some(wire) if random.random_ratio(9, 10) => (*wire).clone(),
        _ => return Wire::Nonce(random.random()),
    };
    if random.random_ratio(1, 4) {
        match &mut wire {
            Wire::Nonce(bytes) | Wire::Proof(bytes) => bytes[random.random_range(0..SIZE)] ^= 1,
            Wire::Record(record, _) => record.push(b'!'),
        }
    }
    wire
}

/// Three clients dial three servers. The attacker mostly delivers what the other end has sent, so that connections make
/// progress. Returns the number of ends that have accepted a record.
fn attack(seed: u64) -> usize {
    let mut random = StdRng::seed_from_u64(seed);
    let ends = [End::Client, End::Server].into_iter().cycle().take(6);
    let mut parties: Vec<Party> = ends.map(|end| Party::new(end, &mut random)).collect();
    let mut said: Vec<Vec<Wire>> = vec![Vec::new(); parties.len()];
    let mut delivered = vec![0; parties.len()];
    for (party, said) in parties.iter().zip(&mut said) {
        if party.end == End::Client {
            said.push(Wire::Nonce(party.nonce));
        }
    }
    for step in 0..120_u32 {
        let at = random.random_range(0..parties.len());
        let answer = if parties[at].is_open() && random.random_bool(0.5) {
            parties[at].say(format!("{at} says {step}").into_bytes())
        } else if random.random_ratio(1, 25) {
            parties[at].receive(forge(&said, &mut random))
        } else if let Some(next) = said[at ^ 1].get(delivered[at]) {
            delivered[at] += 1;
            parties[at].receive(next.clone())
        } else {
            None
        };
        said[at].extend(answer);
    }
    check(&parties, seed)
}

/// An end has only accepted what the other end of the same connection has sent, in that order.
fn check(parties: &[Party], seed: u64) -> usize {
    let mut pairs = 0;
    for party in parties {
        let counterparts: Vec<&Party> = parties
            .iter()
            .filter(|other| {
                other.end != party.end && other.nonces.is_some() && other.nonces == party.nonces
            })
            .collect();
        let proved = party.is_open() || !party.accepted.is_empty() || !party.sent.is_empty();
        if !proved {
            continue;
        }
        assert_eq!(counterparts.len(), 1, "seed {seed}: nobody has proved it");
        let accepted = party.accepted.as_slice();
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
    let (ours, theirs) = ([1; SIZE], [2; SIZE]);
    let session = secret(client).dialled(&ours, &theirs);
    secret(server)
        .accepted(&ours, &theirs, &session.proof(End::Client))
        .is_some_and(|theirs| session.is_proof(End::Server, &theirs.proof(End::Server)))
}

#[test]
fn a_secret_changes_in_steps_without_an_outage() {
    let steps = [&[OLD][..], &[OLD, NEW], &[NEW, OLD], &[NEW]];
    for pair in steps.windows(2) {
        for (one, other) in [(pair[0], pair[1]), (pair[1], pair[0])] {
            assert!(reaches(one, other), "{one:?} to {other:?}");
        }
    }
    assert!(!reaches(&[OLD], &[NEW]) && !reaches(&[NEW], &[OLD]));
}

#[test]
fn texts() {
    for text in [
        OLD,
        "\r\n an old secret with forty characters, yes \r\n\r\n",
    ] {
        let read = ClusterSecret::parse(text).unwrap();
        assert!(read.other.is_none());
        let (ours, theirs) = ([1; SIZE], [2; SIZE]);
        let proof = read.dialled(&ours, &theirs).proof(End::Client);
        assert!(secret(&[OLD]).accepted(&ours, &theirs, &proof).is_some());
    }
    for (text, reason) in [
        ("", "it is empty"),
        ("\n \n", "it is empty"),
        ("password", "secret 1 has fewer than 32 characters"),
        (&format!("{OLD}\nhunter2"), "secret 2 has fewer"),
        (&[OLD; 3].join("\n"), "it has 3 lines"),
    ] {
        let said = ClusterSecret::parse(text).unwrap_err();
        assert!(said.starts_with(reason), "{said}");
        assert!(
            !said.contains("hunter2") && !said.contains("password"),
            "{said}"
        );
    }
    assert_eq!(format!("{:?}", secret(&[OLD])), "ClusterSecret");
}

#[test]
fn a_file_with_a_comment_is_refused() {
    let words = "This file is managed by a tool, do not edit it";
    for (text, line) in [
        (format!("# {words}\n{OLD}"), 1),
        (format!("{OLD}\n\n  #{words}"), 3),
        (format!("# short\n{OLD}"), 1),
        (format!("; {words}\n{OLD}"), 1),
        (format!("// {words}"), 1),
    ] {
        let error = ClusterSecret::parse(&text).unwrap_err();
        assert!(
            error.starts_with(&format!("line {line} looks like a comment")),
            "{error}"
        );
        assert!(!error.contains(words) && !error.contains(OLD), "{error}");
    }
    // Base64 may begin like this.
    ClusterSecret::parse(&format!("//{OLD}")).unwrap();
}

mod proof {
    //! Tests authentication between ends with the same secret, different secrets, and no secret.

    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::super::*;
    use crate::peer::identity::handshake::{FORMAT, Introduction, Me};
    use crate::peer::message::Class;

    fn secret(letter: &str) -> ClusterSecret {
        ClusterSecret::parse(&letter.repeat(64)).unwrap()
    }

    fn introduction() -> Introduction {
        Introduction {
            from: Me::new("a", 10).unwrap().party(),
            to: None,
            class: Class::Small,
            known: None,
        }
    }

    async fn both(
        ours: &str,
        theirs: &str,
    ) -> (
        Result<Sealed<DuplexStream>, ProofError>,
        Result<Sealed<DuplexStream>, ProofError>,
    ) {
        let (client, server) = duplex(1000);
        let (ours, theirs) = (secret(ours), secret(theirs));
        tokio::join!(dialled(client, &ours), accepted(server, &theirs))
    }

    #[tokio::test]
    async fn members_with_the_same_secret_can_talk() {
        let (client, server) = both("a", "a").await;
        let (mut client, mut server) = (client.unwrap(), server.unwrap());
        client.write_all(b"vote").await.unwrap();
        client.flush().await.unwrap();
        let mut received = [0; 4];
        server.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"vote");
    }

    #[tokio::test]
    async fn members_with_different_secrets_are_told_at_both_ends() {
        let (client, server) = both("a", "b").await;
        for refused in [client.err().unwrap(), server.err().unwrap()] {
            assert!(matches!(refused, ProofError::Different), "{refused}");
        }
    }

    #[tokio::test]
    async fn a_member_with_a_secret_does_not_talk_to_one_without() {
        let (client, mut server) = duplex(1000);
        let without = async {
            let error =
                crate::peer::identity::handshake::receive::<Introduction>(&mut server).await;
            let welcome = Welcome {
                from: introduction().from,
                refused: None,
                known: None,
            };
            send(&mut server, FORMAT, &welcome).await.unwrap();
            error.unwrap_err().to_string()
        };
        let secret = secret("a");
        let (refused, told) = tokio::join!(dialled(client, &secret), without);
        let refused = refused.err().unwrap().to_string();
        assert!(refused.contains("--cluster-secret-file"), "{refused}");
        assert_eq!(refused, told);
    }

    #[tokio::test]
    async fn a_client_without_a_secret_learns_only_that_it_needs_one() {
        let (mut client, server) = duplex(10_000);
        let secret = secret("a");
        let asking = async {
            send(&mut client, FORMAT, &introduction()).await.unwrap();
            let (_, welcome): (u8, Welcome) =
                crate::peer::identity::handshake::receive(&mut client)
                    .await
                    .unwrap();
            welcome
        };
        let (welcome, refused) = tokio::join!(asking, accepted(server, &secret));
        assert!(matches!(refused, Err(ProofError::None(_))));
        assert_eq!(welcome.refused, Some(ConnectionRefusal::OneSecret));
        let from = welcome.from;
        assert_eq!(from.name, UNNAMED);
        assert_eq!((from.instance, from.start, from.level), (0, 0, 0));
        assert_eq!((from.place, from.software.as_str()), (None, ""));
    }

    #[tokio::test]
    async fn a_stranger_receives_nothing_that_depends_on_the_secret() {
        // A recorded proof, and garbage.
        for sent in [&[PROOF; SIZE][..], &[], &[0; 3]] {
            let (mut client, server) = duplex(10_000);
            let secret = secret("a");
            let asking = async {
                send_bytes(&mut client, PROOF, &[7; SIZE]).await.unwrap();
                send_bytes(&mut client, PROOF, sent).await.unwrap();
                client.shutdown().await.unwrap();
                let mut received = Vec::new();
                client.read_to_end(&mut received).await.unwrap();
                received
            };
            let accepting = async { accepted(server, &secret).await.is_ok() };
            let (received, accepted) = tokio::join!(asking, accepting);
            assert!(!accepted);
            // A random nonce, and perhaps an empty refusal.
            let prelude = 7;
            assert!(received.len() <= prelude + SIZE + prelude, "{received:?}");
        }
    }
}
