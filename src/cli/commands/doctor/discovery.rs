//! Finds the other members for a `doctor` that knows only the member on its own machine.
//!
//! The user has not chosen their addresses, so they get no token. A member that cannot be asked there is unchecked, and
//! not broken: the cluster's health says whether it runs.

use std::collections::BTreeMap;

use futures_util::future::join_all;

use crate::api::{Member, Members};
use crate::cli::client::ClusterClient;
use crate::cli::client::address::Address;
use crate::error::{CliError, FailureKind};
use crate::net::address::{join_host_port, split_host_port};

/// The members besides the one that the client knows.
#[derive(Debug, Default)]
pub(super) struct OtherMembers {
    /// The addresses at which the expected members have responded.
    pub(super) endpoints: Vec<Address>,
    /// The names of the remaining members, each with the reason why it cannot be asked.
    pub(super) failures: BTreeMap<String, String>,
}

pub(super) async fn find_other_members(client: &ClusterClient) -> Result<OtherMembers, CliError> {
    let own = client.status().await?;
    let all = client.members().await?.body;
    let ask = async |member: &Member| {
        let endpoint = endpoint_of(member, &all)?;
        let reason = match client.status_of(&endpoint).await {
            Ok(status) if status.cluster_id != own.cluster_id => {
                format!("{} of another cluster responds there", status.name)
            }
            Ok(status) if status.id != member.id => format!("{} responds there", status.name),
            Ok(_) => return Ok(endpoint),
            Err(error) if error.kind == FailureKind::AccessDenied => {
                "it requires a token, which is sent only to --endpoints".into()
            }
            Err(error) => error.reason,
        };
        Err(format!("{endpoint}: {reason}"))
    };
    let others = || all.members.iter().filter(|member| member.id != own.id);
    let mut found = OtherMembers::default();
    for (member, asked) in others().zip(join_all(others().map(ask)).await) {
        match asked {
            Ok(endpoint) => found.endpoints.push(endpoint),
            Err(reason) => drop(found.failures.insert(member.name.clone(), reason)),
        }
    }
    Ok(found)
}

/// The address that a member announces. One that several members announce, such as a load balancer's, can lead to another
/// member with each request, so the host of the member's peer address takes its place.
fn endpoint_of(member: &Member, all: &Members) -> Result<Address, String> {
    let Some(announced) = &member.http_address else {
        return Err("it has not reported its HTTP address".into());
    };
    let is_same =
        |other: &Member| other.name != member.name && other.http_address == member.http_address;
    let mut address = announced.clone();
    if all.members.iter().any(is_same) {
        let (host, _) = split_host_port(&member.peer_address)?;
        let (_, port) = split_host_port(announced)?;
        address = join_host_port(host, port);
    }
    Address::parse(&address).map_err(|reason| format!("its address {address} {reason}"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use parking_lot::Mutex;
    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;
    use crate::api::ClusterStatus;
    use crate::cli::client::credentials::TlsArgs;

    fn members(http_addresses: &[Option<String>]) -> Members {
        let member = |(address, id): (&Option<String>, u64)| {
            json!({
                "id": id, "name": format!("m{id}"), "peer_address": format!("[fd00::{id}]:4162"),
                "http_address": address, "role": "voter", "leader": id == 1, "feature_level": 3,
            })
        };
        let members = Vec::from_iter(http_addresses.iter().zip(1..).map(member));
        let all =
            json!({"leader": 1, "feature_level": 3, "members": members, "security_flags": []});
        serde_json::from_value(all).unwrap()
    }

    fn status(cluster_id: &str, id: u64) -> (u16, String) {
        let status = ClusterStatus {
            cluster_id: cluster_id.into(),
            id,
            name: format!("m{id}"),
            leader: Some(1),
            ..ClusterStatus::default()
        };
        (200, json!(status).to_string())
    }

    /// Servers that record which of them have got a token.
    #[derive(Default)]
    struct Servers {
        with_token: Arc<Mutex<BTreeSet<String>>>,
    }

    impl Servers {
        /// Starts a server that responds to everything but `/cluster/members` in the same way. Returns its address.
        async fn start(&self, response: (u16, String), members: Option<Members>) -> String {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (own, with_token) = (address.clone(), self.with_token.clone());
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    let (mut stream, mut head) = (BufReader::new(stream), String::new());
                    while stream.read_line(&mut head).await.unwrap() > "\r\n".len() {}
                    if head.contains("Bearer") {
                        with_token.lock().insert(own.clone());
                    }
                    let (code, body) = if head.starts_with("GET /cluster/members") {
                        (200, json!(members).to_string())
                    } else {
                        response.clone()
                    };
                    let text = format!("HTTP/1.1 {code} X\r\nConnection: close\r\n\r\n{body}");
                    stream.write_all(text.as_bytes()).await.unwrap();
                }
            });
            address
        }
    }

    #[tokio::test]
    async fn only_the_expected_members_become_endpoints_and_none_gets_the_token() {
        let servers = Servers::default();
        let denied = (401, r#"{"message":"UNAUTHORIZED"}"#.to_string());
        let mut addresses = vec![None];
        for response in [status("1f", 2), status("1f", 1), status("2f", 4), denied] {
            addresses.push(Some(servers.start(response, None).await));
        }
        addresses.push(None);
        let own = servers
            .start(status("1f", 1), Some(members(&addresses)))
            .await;
        let token = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&token, "rlk_1\n").unwrap();
        let mut endpoints = vec![Address::parse(&own).unwrap()];
        let client = ClusterClient::from_flags(&endpoints, &TlsArgs::default(), Some(token.path()));
        let client = client.unwrap();

        let found = find_other_members(&client).await.unwrap();
        let second = Address::parse(addresses[1].as_ref().unwrap()).unwrap();
        assert_eq!(found.endpoints, [second]);
        assert_eq!(found.failures.len(), 4, "{found:?}");
        for (name, reason) in [
            ("m3", "m1 responds there"),
            ("m4", "of another cluster"),
            ("m5", "requires a token"),
            ("m6", "has not reported"),
        ] {
            assert!(found.failures[name].contains(reason), "{found:?}");
        }

        // The survey uses the same client.
        endpoints.splice(..0, found.endpoints);
        let client = client.with_endpoints(endpoints);
        assert_eq!(client.status().await.unwrap().id, 2);
        client.statuses().await;
        assert_eq!(*servers.with_token.lock(), [own].into());
    }

    #[test]
    fn members_that_announce_one_address_are_asked_on_their_own_hosts() {
        let all = members(&["lb:5161", "lb:5161", "own:4161"].map(|address| Some(address.into())));
        let endpoint = |member| endpoint_of(member, &all).unwrap().host_port().to_string();
        assert_eq!(
            Vec::from_iter(all.members.iter().map(endpoint)),
            ["[fd00::1]:5161", "[fd00::2]:5161", "own:4161"]
        );
    }
}
