//! Tests which certificates are loaded and accepted, and what is said about the others.

mod interfaces;

use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType,
    date_time_ymd,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::*;
use crate::security::handshake::explain_tls_error;

type Ca = CertifiedIssuer<'static, KeyPair>;

fn start_of(year: i32) -> u64 {
    date_time_ymd(year, 1, 1).unix_timestamp().unsigned_abs()
}

fn time(year: i32) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(start_of(year)))
}

/// The year in which the files are loaded.
const NOW: i32 = 2030;

fn ca_params(name: &str, expiry_year: i32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(expiry_year, 1, 1);
    params
}

/// All these CAs have the same name.
fn ca(expiry_year: i32) -> Ca {
    Ca::self_signed(ca_params("CA", expiry_year), KeyPair::generate().unwrap()).unwrap()
}

/// A change to the parameters of a good certificate for the host `a`.
type Edit = fn(&mut CertificateParams);

const GOOD: Edit = |_| {};
const OTHER_HOST: Edit = |params| {
    params.subject_alt_names = CertificateParams::new(["b".into()])
        .unwrap()
        .subject_alt_names;
};
const EXPIRED: Edit = |params| params.not_after = date_time_ymd(2020, 1, 1);
const EARLY: Edit = |params| params.not_before = date_time_ymd(2031, 1, 1);
const MARKED_AS_CA: Edit = |params| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

/// Without an issuer, the certificate is self-signed.
fn issue(issuer: Option<&Ca>, edit: Edit) -> IdentityFiles {
    let mut params = CertificateParams::new(["a".into()]).unwrap();
    params.not_after = date_time_ymd(2100, 1, 1);
    edit(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, issuer),
        None => params.self_signed(&key),
    };
    (
        certificate.unwrap().pem().into(),
        key.serialize_pem().into(),
    )
}

fn files((certificate, key): IdentityFiles, cas: &[&Ca]) -> Vec<Vec<u8>> {
    let cas: String = cas.iter().map(|ca| ca.pem()).collect();
    let mut files = vec![certificate, key];
    files.extend((!cas.is_empty()).then(|| cas.into()));
    files
}

fn load_peer(
    files: &[Vec<u8>],
    previous: Option<&PeerTlsConfig>,
) -> Result<Loaded<PeerTlsConfig>, TlsFileError> {
    peer_config(files, Some(&"a".try_into().unwrap()), previous, time(NOW))
}

#[track_caller]
fn assert_says(text: Option<impl ToString>, expected: &str) {
    let text = text.map(|text| text.to_string()).unwrap_or_default();
    assert!(text.contains(expected), "{expected:?} is not in {text:?}");
}

#[test]
fn a_reload_refuses_what_the_peers_would_refuse() {
    let ca = ca(2200);
    let good = load_peer(&files(issue(Some(&ca), GOOD), &[&ca]), None).unwrap();
    assert_eq!(good.warning, None);
    let defects: [(Edit, bool, &str); 7] = [
        (OTHER_HOST, true, "is not valid for a, only for DNS:b"),
        (
            |params| params.subject_alt_names.clear(),
            true,
            "it has no subjectAltName",
        ),
        (
            EXPIRED,
            true,
            "has expired: renew it (it was valid until 2020-01-01 00:00:00 UTC)",
        ),
        (
            EARLY,
            true,
            "is not valid yet: its validity begins at 2031-01-01",
        ),
        (
            |params| params.extended_key_usages = vec![ClientAuth],
            true,
            "is not valid for server auth",
        ),
        (
            |params| params.extended_key_usages = vec![ServerAuth],
            false,
            "is not valid for client auth",
        ),
        (MARKED_AS_CA, false, "is marked as a CA"),
    ];
    for (edit, can_start, reason) in defects {
        let files = files(issue(Some(&ca), edit), &[&ca]);
        assert_says(load_peer(&files, Some(&good.value)).err(), reason);
        let at_start = load_peer(&files, None);
        assert_eq!(at_start.is_ok(), can_start, "{reason}");
        assert_says(
            at_start.map_or_else(|error| Some(error.reason), |loaded| loaded.warning),
            reason,
        );
    }
    let renewed = files(issue(Some(&ca), GOOD), &[&ca]);
    assert!(load_peer(&renewed, Some(&good.value)).is_ok());
    let foreign = files(issue(Some(&self::ca(2200)), GOOD), &[&ca]);
    assert_says(
        load_peer(&foreign, None).err(),
        "a CA that is not trusted here",
    );
}

#[test]
fn a_certificate_that_never_had_the_host_can_be_renewed() {
    let ca = ca(2200);
    let load = |edit, previous| load_peer(&files(issue(Some(&ca), edit), &[&ca]), previous);
    let first = load(OTHER_HOST, None).unwrap().value;
    assert!(load(OTHER_HOST, Some(&first)).is_ok());
    assert_says(load(EXPIRED, Some(&first)).err(), "has expired");
}

#[test]
fn an_expired_certificate_does_not_hold_back_a_new_ca_file() {
    let (old, new) = (ca(2200), ca(2201));
    let expired = issue(Some(&old), EXPIRED);
    let started = load_peer(&files(expired.clone(), &[&old]), None).unwrap();
    let reloaded = load_peer(&files(expired, &[&old, &new]), Some(&started.value));
    assert_says(reloaded.unwrap().warning, "has expired");
}

#[test]
fn a_certificate_for_clients_is_reloaded_only_during_its_validity() {
    let early = files(issue(None, EARLY), &[]);
    let started = server_config(&early, None, time(NOW)).unwrap();
    assert_says(started.warning, "is not valid yet");
    // The same certificate is reloaded whenever the CA file changes.
    assert!(server_config(&early, Some(&started.value), time(2101)).is_ok());
    let renewed = files(issue(None, EARLY), &[]);
    let reload = |year| server_config(&renewed, Some(&started.value), time(year));
    assert_says(reload(NOW).err(), "is not valid yet");
    assert_eq!(reload(2032).unwrap().warning, None);
    assert_says(reload(2101).err(), "has expired");
}

#[test]
fn the_expiries_are_those_of_the_chain_in_use() {
    let (retired, old, new) = (ca(2020), ca(2031), ca(2200));
    let all = [&retired, &old, &new];
    let expiries = |identity| load_peer(&files(identity, &all), None).unwrap().expiries;
    // rcgen's certificates are valid from 1975.
    let until = |year| start_of(1975)..start_of(year);
    let years = |certificate, ca| [(0, until(certificate)), (2, until(ca))];
    assert_eq!(expiries(issue(Some(&old), GOOD)), years(2100, 2031));
    assert_eq!(expiries(issue(Some(&new), GOOD)), years(2100, 2200));

    let intermediate = |name, year| {
        Ca::signed_by(ca_params(name, year), KeyPair::generate().unwrap(), &new).unwrap()
    };
    let (used, unused) = (intermediate("used", 2040), intermediate("unused", 2035));
    let (mut chain, key) = issue(Some(&used), GOOD);
    chain.extend((unused.pem() + &used.pem()).bytes());
    assert_eq!(expiries((chain, key)), years(2040, 2200));

    let for_clients = server_config(&files(issue(None, GOOD), &all), None, time(NOW));
    assert_eq!(for_clients.unwrap().expiries, years(2100, 2031));
}

#[test]
fn files_of_the_wrong_kind_are_explained() {
    let ((certificate, key), (_, other_key)) = (issue(None, GOOD), issue(None, GOOD));
    let unknown_key = b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n".to_vec();
    for (certificate, key, reason) in [
        (&Vec::new(), &key, "it has no certificate"),
        (&key, &key, "it has no certificate"),
        (
            &certificate[..100].to_vec(),
            &key,
            "block 1 cannot be used: it is not valid PEM",
        ),
        (
            &certificate,
            &certificate,
            "the key file: it has no private key",
        ),
        (
            &certificate,
            &unknown_key,
            "the key file: its key is damaged or of an unsupported type",
        ),
        (
            &certificate,
            &other_key,
            "the key file: the key does not belong to the certificate",
        ),
    ] {
        let files = [certificate.clone(), key.clone()];
        assert_says(server_config(&files, None, time(NOW)).err(), reason);
    }
}

#[test]
fn byte_order_marks_hide_no_certificate() {
    let (first, second) = (ca(2200), ca(2200));
    let (certificate, key) = issue(Some(&second), GOOD);
    let marked = |file: &[u8]| ["\u{feff}".as_bytes(), file].concat();
    let cas = [&first, &second]
        .map(|ca| marked(ca.pem().as_bytes()))
        .concat();
    let loaded = load_peer(&[marked(&certificate), marked(&key), cas], None);
    assert_eq!(loaded.err(), None);
}

#[test]
fn blocks_are_found_wherever_the_lines_are_broken() {
    let (first, second) = (ca(2200).pem(), ca(2200).pem());
    let count = |text: String| {
        let parsed = Authorities::parse(text.as_bytes()).unwrap();
        parsed.certificates.len()
    };
    for change in [
        |pem: &str| pem.trim_end().to_string(),
        |pem: &str| pem.replace('\n', "\r\n"),
        |pem: &str| pem.replace('\n', "\n    "),
        |pem: &str| pem.replace('\n', " "),
        |pem: &str| pem.replace('\n', "\n\n"),
        |pem: &str| format!("\n# Főtanúsítvány\n=====\n{pem}"),
        |pem: &str| format!("subject=CN = CA\n{pem}"),
    ] {
        assert_eq!(count(change(&first) + &change(&second)), 2);
    }
    let commented: String = second.lines().flat_map(|line| ["# ", line, "\n"]).collect();
    assert_eq!(count(first + &commented), 1);

    let (certificate, key) = issue(None, GOOD);
    let both = [certificate.trim_ascii_end(), &key].concat();
    let loaded = server_config(&[both.clone(), both], None, time(NOW));
    assert_eq!(loaded.unwrap().warning, None);
}

#[test]
fn an_unusable_block_is_refused_by_a_member_and_skipped_by_a_client() {
    let (old, new) = (ca(2200), ca(2200).pem());
    let good = files(issue(Some(&old), GOOD), &[&old]);
    let running = load_peer(&good, None).unwrap().value;
    for (block, reason) in [
        (
            new.replace("CERTIFICATE", "TRUSTED CERTIFICATE"),
            "it has the format TRUSTED CERTIFICATE",
        ),
        (new.replace("-----BEGIN", "BEGIN"), "it is not valid PEM"),
        (format!("#{new}"), "it is not valid PEM"),
        (format!("\u{feff} ; {new}"), "it is not valid PEM"),
        (new[..100].to_string(), "it is not valid PEM"),
        (new.replacen("MII", "AAA", 1), "the certificate is damaged"),
    ] {
        let expected = format!("the CA file: block 2 cannot be used: {reason}");
        let mut changed = good.clone();
        changed[2].extend(block.bytes());
        assert_says(load_peer(&changed, Some(&running)).err(), &expected);
        assert_says(load_peer(&changed, None).err(), &expected);
        assert_says(skipped_ca_blocks(&changed[2]).pop(), &expected);
        assert_eq!(TrustedCas::parse(&changed[2]).unwrap().roots.len(), 1);
    }
}

#[test]
fn a_key_with_a_password_may_share_the_ca_file() {
    let ca = ca(2200);
    let mut files = files(issue(Some(&ca), GOOD), &[&ca]);
    files[2].extend(
        b"-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n\
          AAAA\n-----END RSA PRIVATE KEY-----\n",
    );
    assert_eq!(load_peer(&files, None).err(), None);
}

#[test]
fn an_address_that_was_issued_as_a_name_is_explained() {
    let ca = ca(2200);
    let as_name: Edit = |params| {
        params.subject_alt_names = vec![
            SanType::DnsName("127.0.0.1".try_into().unwrap()),
            SanType::IpAddress([10, 0, 0, 1].into()),
        ];
    };
    let host = ServerName::from(Ipv4Addr::LOCALHOST);
    let loaded = peer_config(
        &files(issue(Some(&ca), as_name), &[&ca]),
        Some(&host),
        None,
        time(NOW),
    );
    assert_says(
        loaded.unwrap().warning,
        "only for DNS:127.0.0.1, IP:10.0.0.1: its subjectAltName lacks IP:127.0.0.1",
    );
}

/// Performs a handshake with a server that the client knows as `a`. Returns the error of the end that refuses.
async fn refusal(
    client: Result<ClientConfig, TlsFileError>,
    server: &Arc<ServerConfig>,
) -> Option<String> {
    let (near, far) = tokio::io::duplex(64 * 1024);
    let connector = TlsConnector::from(Arc::new(client.unwrap()));
    let (connected, accepted) = tokio::join!(
        connector.connect("a".try_into().unwrap(), near),
        TlsAcceptor::from(server.clone()).accept(far)
    );
    let error = connected.err().or(accepted.err())?;
    Some(explain_tls_error(error).to_string())
}

#[tokio::test]
async fn a_command_trusts_a_self_signed_certificate_in_its_ca_file() {
    let connect = async |edit, is_trusted| {
        let files = files(issue(None, edit), &[]);
        let server = server_config(&files, None, time(NOW)).unwrap().value;
        let other = issue(None, edit).0;
        let ca_file = if is_trusted { &files[0] } else { &other };
        refusal(cli_client_config(Some(ca_file), None), &server.remote).await
    };
    assert_eq!(connect(MARKED_AS_CA, true).await, None);
    assert_eq!(connect(GOOD, true).await, None);
    assert_says(connect(MARKED_AS_CA, false).await, "not trusted here");
    assert_says(connect(GOOD, false).await, "not trusted here");
    assert_says(connect(EXPIRED, true).await, "has expired");
    assert_says(connect(OTHER_HOST, true).await, "is not valid for a");
}

#[tokio::test]
async fn only_a_local_client_may_present_the_members_own_certificate() {
    let (servers, clients) = (ca(2200), ca(2200));
    let own = issue(Some(&servers), GOOD);
    let server = server_config(&files(own.clone(), &[&clients]), None, time(NOW));
    let ServerTlsConfig { local, remote, .. } = server.unwrap().value;
    let probe = async |identity, server| refusal(local_probe_config(identity), server).await;
    assert_eq!(probe(Some(own.clone()), &local).await, None);
    assert_eq!(probe(Some(issue(Some(&clients), GOOD)), &local).await, None);
    assert_says(probe(Some(own), &remote).await, "not trusted here");
    assert_says(
        probe(Some(issue(Some(&servers), GOOD)), &local).await,
        "not trusted here",
    );
    assert_says(probe(None, &local).await, "has no client certificate");
}

#[tokio::test]
async fn a_certificate_is_useless_without_its_key_in_every_tls_version() {
    let (ca, provider) = (ca(2200), crypto_provider());
    let own = issue(Some(&ca), GOOD);
    let parse = || Identity::parse(&own.0, &own.1, &provider).unwrap();
    let (genuine, mut copied) = (parse(), parse());
    let other_key = KeyPair::generate()
        .unwrap()
        .serialize_der()
        .try_into()
        .unwrap();
    let other_key = provider.key_provider.load_private_key(other_key).unwrap();
    let mismatched = CertifiedKey::new(vec![copied.certificate.clone()], other_key);
    copied.resolver = Arc::new(SingleCertAndKey::from(mismatched));
    let verifier = Arc::new(LocalClientVerifier {
        own: genuine.certificate.clone(),
        others: client_verifier(&Authorities::parse(ca.pem().as_bytes()).unwrap()).unwrap(),
    });
    for version in DEFAULT_VERSIONS {
        let connect = async |client: &Identity, server| {
            let server = build_server(server, Some(verifier.clone()), &[version]).unwrap();
            let mut config = cli_client_config(Some(ca.pem().as_bytes()), None).unwrap();
            config.client_auth_cert_resolver = client.resolver.clone();
            refusal(Ok(config), &server).await
        };
        assert_eq!(connect(&genuine, &genuine).await, None);
        assert!(connect(&copied, &genuine).await.is_some(), "{version:?}");
        assert!(connect(&genuine, &copied).await.is_some(), "{version:?}");
    }
}

/// A server that requires no client certificate.
fn open_server(identity: IdentityFiles) -> Arc<ServerConfig> {
    let loaded = server_config(&files(identity, &[]), None, time(NOW));
    loaded.unwrap().value.remote
}

#[tokio::test]
async fn without_usable_cas_no_server_is_accepted() {
    let ca = ca(2200);
    let server = open_server(issue(Some(&ca), GOOD));
    let with_system_cas = |bundle: &str| {
        let trusted = TrustedServers::IssuedBySystem {
            bundle: bundle.into(),
            parsed: OnceLock::new(),
        };
        build_cli_client(trusted, None, WrongNames::Quote)
    };
    assert_eq!(refusal(with_system_cas(&ca.pem()), &server).await, None);

    let damaged = ca.pem().replacen("MII", "AAA", 1);
    for client in [
        with_system_cas(""),
        with_system_cas(&damaged),
        cli_client_config(None, None),
        repair_client_config(None, None, time(NOW)).map(|loaded| loaded.value),
    ] {
        assert_says(refusal(client, &server).await, "not trusted here");
    }
}

#[tokio::test]
async fn a_member_does_not_quote_the_certificate_of_a_server_with_another_name() {
    let ca = ca(2200);
    let (server, ca_file) = (open_server(issue(Some(&ca), OTHER_HOST)), ca.pem());
    let command = nsqd_client_config(Some(ca_file.as_bytes()), None);
    assert_says(refusal(command, &server).await, "only for DNS:b");
    let member = repair_client_config(Some(ca_file.as_bytes()), None, time(NOW));
    let error = refusal(member.map(|loaded| loaded.value), &server)
        .await
        .unwrap();
    assert!(
        error.contains("is not valid for") && !error.contains("DNS:b"),
        "{error}"
    );
}

#[test]
fn an_unusable_ca_file_is_an_error_and_does_not_count_as_none() {
    let (certificate, key) = issue(None, GOOD);
    for ca_file in [String::new(), ca(2200).pem().replacen("MII", "AAA", 1)] {
        let files = [certificate.clone(), key.clone(), ca_file.into()];
        for error in [
            server_config(&files, None, time(NOW)).err(),
            load_peer(&files, None).err(),
            cli_client_config(Some(&files[2]), None).err(),
            nsqd_client_config(Some(&files[2]), None).err(),
        ] {
            assert_says(error, "the CA file: ");
        }
    }
}

#[tokio::test]
async fn a_server_needs_a_valid_certificate_for_its_name_from_a_trusted_ca() {
    let (trusted, other) = (ca(2200), ca(2200));
    let server_only: Edit = |params| params.extended_key_usages = vec![ServerAuth];
    let client_only: Edit = |params| params.extended_key_usages = vec![ClientAuth];
    for config in [cli_client_config, nsqd_client_config] {
        let connect = async |issuer, edit| {
            let client = config(Some(trusted.pem().as_bytes()), None);
            refusal(client, &open_server(issue(Some(issuer), edit))).await
        };
        assert_eq!(connect(&trusted, server_only).await, None);
        assert_says(connect(&trusted, client_only).await, "server auth");
        assert_says(connect(&trusted, OTHER_HOST).await, "is not valid for a");
        assert_says(connect(&trusted, EXPIRED).await, "has expired");
        assert_says(connect(&other, GOOD).await, "not trusted here");
    }
}

/// A resumed session would outlast the expiry of the client's certificate.
#[test]
fn a_server_that_verifies_clients_resumes_no_session() {
    let ca = ca(2200);
    let files = files(issue(Some(&ca), GOOD), &[&ca]);
    let ServerTlsConfig { local, remote, .. } =
        server_config(&files, None, time(NOW)).unwrap().value;
    for server in [local, remote, load_peer(&files, None).unwrap().value.server] {
        assert!(!server.session_storage.can_cache() && !server.ticketer.enabled());
    }
}

#[tokio::test]
async fn clients_may_use_tls_1_2_but_members_may_not() {
    let ca = ca(2200);
    let files = files(issue(Some(&ca), GOOD), &[&ca]);
    let identity = Identity::parse(&files[0], &files[1], &crypto_provider()).unwrap();
    let versions = [&rustls::version::TLS12];
    let old_server = build_server(&identity, None, &versions).unwrap();
    let old_client = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&versions)
        .unwrap()
        .with_root_certificates(Authorities::parse(&files[2]).unwrap().roots)
        .with_client_cert_resolver(identity.resolver);

    let for_clients = server_config(&files, None, time(NOW)).unwrap().value;
    assert_eq!(
        refusal(Ok(old_client.clone()), &for_clients.remote).await,
        None
    );
    let PeerTlsConfig { client, server, .. } = load_peer(&files, None).unwrap().value;
    assert!(refusal(Ok(old_client), &server).await.is_some());
    assert!(refusal(Ok((*client).clone()), &old_server).await.is_some());
}
