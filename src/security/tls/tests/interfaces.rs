//! Tests whom each interface accepts with the files that a member's flags name, before and after a reload.

use std::ffi::OsString;

use tempfile::TempDir;
use tokio::io::duplex;

use super::*;
use crate::config::{self, Invocation};
use crate::metrics::Metrics;
use crate::security::InterfaceSecurity;
use crate::security::socket::HANDSHAKE_TIMEOUT;

const PEER_FLAGS: &[&str] = &["peer-tls-cert", "peer-tls-key", "peer-tls-root-ca-file"];
const CLIENT_FLAGS: &[&str] = &["tls-cert", "tls-key", "tls-root-ca-file"];
const NSQD_FLAGS: &[&str] = &["nsqd-tls-cert", "nsqd-tls-key", "nsqd-tls-root-ca-file"];

/// The member on the host `a`, with one file for each flag.
struct Member {
    security: InterfaceSecurity,
    metrics: Arc<Metrics>,
    flags: &'static [&'static str],
    dir: TempDir,
}

impl Member {
    fn load(flags: &'static [&'static str], contents: &[Vec<u8>]) -> Member {
        let dir = tempfile::tempdir().unwrap();
        let mut args = Vec::<OsString>::new();
        if flags == CLIENT_FLAGS {
            args.push("--tls-client-auth-policy=require-verify".into());
        }
        for (flag, content) in flags.iter().zip(contents) {
            let path = dir.path().join(flag);
            std::fs::write(&path, content).unwrap();
            args.push(format!("--{flag}={}", path.display()).into());
        }
        let Ok(Invocation::Member { config, .. }) = config::load(args, [], "a") else {
            panic!("the flags are not valid");
        };
        let metrics = Arc::new(Metrics::new());
        let security = InterfaceSecurity::load(&config, &metrics).unwrap();
        Member {
            security,
            metrics,
            flags,
            dir,
        }
    }

    fn reload(&mut self, contents: &[Vec<u8>]) {
        for (flag, content) in self.flags.iter().zip(contents) {
            std::fs::write(self.dir.path().join(flag), content).unwrap();
        }
        for reloadable in &mut self.security.reloadables {
            reloadable.reload_if_changed(true);
        }
    }

    /// Whether both ends complete the handshake when this member dials the other one at this address.
    async fn reaches_peer(&self, other: &Member, address: &str) -> bool {
        let transport = |member: &Member| member.security.peers.transport.clone().unwrap();
        let (near, far) = duplex(64 * 1024);
        let (connected, accepted) = tokio::join!(
            transport(self).connect(Box::new(near), address),
            transport(other).accept(Box::new(far))
        );
        connected.is_ok() && accepted.is_ok()
    }

    async fn accepts_client(&self, identity: Option<&IdentityFiles>, is_local: bool) -> bool {
        let connector =
            TlsConnector::from(Arc::new(local_probe_config(identity.cloned()).unwrap()));
        let acceptor = self.security.client_tls.as_ref().unwrap();
        let (near, far) = duplex(64 * 1024);
        let (_connected, accepted) = tokio::join!(
            connector.connect("a".try_into().unwrap(), near),
            acceptor.accept(far, is_local)
        );
        accepted.is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn members_verify_each_other_with_their_current_files() {
    let (old, new) = (ca(2200), ca(2200));
    let mut member = Member::load(PEER_FLAGS, &files(issue(Some(&old), GOOD), &[&old]));
    let peer =
        |issuer, edit| Member::load(PEER_FLAGS, &files(issue(Some(issuer), edit), &[&old, &new]));
    let (old_peer, new_peer) = (peer(&old, GOOD), peer(&new, GOOD));
    let both_ways = async |member: &Member, peer: &Member| {
        [
            member.reaches_peer(peer, "a:1").await,
            peer.reaches_peer(member, "a:1").await,
        ]
    };
    assert_eq!(both_ways(&member, &old_peer).await, [true; 2]);
    assert_eq!(both_ways(&member, &new_peer).await, [false; 2]);
    assert_eq!(both_ways(&member, &peer(&old, EXPIRED)).await, [false; 2]);
    assert!(!member.reaches_peer(&old_peer, "b:1").await);
    assert!(!member.reaches_peer(&old_peer, "-:1").await);

    member.reload(&files(issue(Some(&new), GOOD), &[&new]));
    assert_eq!(both_ways(&member, &old_peer).await, [false; 2]);
    assert_eq!(both_ways(&member, &new_peer).await, [true; 2]);

    // The member keeps the certificate for its own host.
    member.reload(&files(issue(Some(&new), OTHER_HOST), &[&new]));
    assert_eq!(both_ways(&member, &new_peer).await, [true; 2]);
}

#[tokio::test]
async fn a_member_accepts_no_peer_without_a_certificate() {
    let ca = ca(2200);
    let peer = load_peer(&files(issue(Some(&ca), GOOD), &[&ca]), None);
    let refused = refusal(local_probe_config(None), &peer.unwrap().value.server).await;
    assert_says(refused, "has no client certificate");
}

#[tokio::test(start_paused = true)]
async fn clients_are_verified_with_the_current_files() {
    let (old, new) = (ca(2200), ca(2200));
    let own = issue(None, GOOD);
    let mut member = Member::load(CLIENT_FLAGS, &files(own.clone(), &[&old]));
    assert!(member.accepts_client(Some(&own), true).await);
    assert!(!member.accepts_client(Some(&own), false).await);
    let expired = issue(Some(&old), EXPIRED);
    for is_local in [false, true] {
        assert!(!member.accepts_client(None, is_local).await);
        assert!(!member.accepts_client(Some(&expired), is_local).await);
    }

    let [old_client, new_client] = [&old, &new].map(|ca| issue(Some(ca), GOOD));
    let accepted = async |member: &Member| {
        [
            member.accepts_client(Some(&old_client), false).await,
            member.accepts_client(Some(&new_client), false).await,
        ]
    };
    let mut with_unusable_block = files(own, &[&new]);
    with_unusable_block[2].extend(&old.pem().as_bytes()[..100]);
    for refused in [with_unusable_block, files(issue(None, EXPIRED), &[&new])] {
        member.reload(&refused);
        assert_eq!(accepted(&member).await, [true, false]);
    }

    let renewed = issue(None, |params| params.not_after = date_time_ymd(2150, 1, 1));
    member.reload(&files(renewed, &[&new]));
    assert_eq!(accepted(&member).await, [false, true]);
    assert_eq!(
        member.metrics.certificate_periods()["tls-cert"].end,
        start_of(2150)
    );
}

#[tokio::test(start_paused = true)]
async fn a_client_cannot_stall_its_handshake() {
    let ca = ca(2200);
    let member = Member::load(CLIENT_FLAGS, &files(issue(None, GOOD), &[&ca]));
    let (_silent, far) = duplex(1024);
    let acceptor = member.security.client_tls.unwrap();
    let ended = tokio::time::timeout(2 * HANDSHAKE_TIMEOUT, acceptor.accept(far, false)).await;
    assert!(ended.unwrap().is_err());
}

#[tokio::test]
async fn nsqds_are_verified_with_the_current_files() {
    let (old, new) = (ca(2200), ca(2200));
    let [old_files, new_files] = [&old, &new].map(|ca| files(issue(Some(ca), GOOD), &[ca]));
    let mut member = Member::load(NSQD_FLAGS, &old_files);
    let reaches = async |member: &Member, issuer| {
        let nsqd = server_config(
            &files(issue(Some(issuer), GOOD), &[&old, &new]),
            None,
            time(NOW),
        );
        let client = member.security.nsqd_tls.as_ref().unwrap().borrow().clone();
        refusal(Ok(client), &nsqd.unwrap().value.remote)
            .await
            .is_none()
    };
    assert!(reaches(&member, &old).await && !reaches(&member, &new).await);
    member.reload(&new_files);
    assert!(!reaches(&member, &old).await && reaches(&member, &new).await);
}

#[test]
fn the_cluster_secret_is_reloaded_unless_it_is_unusable() {
    let mut member = Member::load(
        &["cluster-secret-file"],
        &["0123456789abcdef".repeat(4).into()],
    );
    let secret = member.security.peers.secret.clone().unwrap();
    for unusable in ["", "short"] {
        member.reload(&[unusable.into()]);
        assert!(!secret.has_changed().unwrap());
    }
    member.reload(&["fedcba9876543210".repeat(4).into()]);
    assert!(secret.has_changed().unwrap());
}
