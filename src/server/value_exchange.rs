//! Reports this member's settings, its HTTP address, the expiries of its certificates and the state of its repairs to the
//! other members, and logs when their security settings differ.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raftlookupd_raft::NodeHandle;
use raftlookupd_raft::health::ReportedValue;

use crate::auth::AuthFile;
use crate::config::Config;
use crate::config::security::{compare, from_access_rules, from_config};
use crate::metrics::Metrics;
use crate::net::http_addresses::http_address_value;
use crate::nsqd::broadcast_check::BroadcastCheck;
use crate::nsqd::visits::Visits;
use crate::nsqd::visits::repair::warnings::repair_state_value;
use crate::security::expiry::expiry_values;

/// Interval between comparisons. The auth file may change while the member runs.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);

/// What this member reports.
#[derive(Clone)]
pub(super) struct ValueExchange {
    flags: Vec<ReportedValue>,
    http_address: String,
    auth: Option<Arc<AuthFile>>,
    /// Has the expiries of the certificates in use.
    metrics: Arc<Metrics>,
    visits: Option<Arc<Visits>>,
    broadcast_check: Arc<BroadcastCheck>,
}

impl ValueExchange {
    pub(super) fn new(
        config: &Config,
        http_address: String,
        auth: Option<Arc<AuthFile>>,
        metrics: Arc<Metrics>,
        visits: Option<Arc<Visits>>,
        broadcast_check: Arc<BroadcastCheck>,
    ) -> ValueExchange {
        ValueExchange {
            flags: from_config(config),
            http_address,
            auth,
            metrics,
            visits,
            broadcast_check,
        }
    }

    /// Passes the current values to the Raft node, from which the other members collect them.
    pub(super) fn publish(&self, node: &NodeHandle) {
        let rules = self
            .auth
            .iter()
            .flat_map(|auth| auth.inspect(from_access_rules));
        let expiries = expiry_values(self.metrics.certificate_periods());
        let values = self.flags.iter().cloned().chain(rules).chain(expiries);
        let repairs = repair_state_value(
            self.visits
                .as_ref()
                .map(|visits| visits.count_unreachable()),
        );
        let address = http_address_value(node.member_id(), &self.http_address);
        node.report_values(
            values
                .chain([repairs, address, self.broadcast_check.reported_value()])
                .collect(),
        );
    }

    /// Runs for as long as the member does.
    pub(super) async fn run(self, node: NodeHandle) {
        let mut logged = Vec::new();
        loop {
            tokio::time::sleep(COMPARE_INTERVAL).await;
            self.publish(&node);
            let members = node.values_by_member();
            self.broadcast_check.on_reports(&members);
            if node.values_by_running_member().len() < members.len() {
                self.broadcast_check.on_silent_peer(Instant::now());
            }
            let warnings = compare(&members).warnings;
            for warning in warnings.iter().filter(|warning| !logged.contains(*warning)) {
                tracing::warn!("{warning}");
            }
            if warnings.is_empty() && !logged.is_empty() {
                tracing::info!("security settings no longer differ");
            }
            logged = warnings;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::AccessRules;

    /// The keys look like prose, but a member of another version finds the values only by these exact texts.
    #[test]
    fn the_texts_that_members_report_never_change() {
        let mut values = vec![
            http_address_value(7, "a:4161"),
            BroadcastCheck::default().reported_value(),
        ];
        values.extend([None, Some(0), Some(1)].map(repair_state_value));
        values.extend(expiry_values([("tls-cert", 1..2)].into()));
        let texts = values.iter().map(|it| format!("{}={}", it.key, it.value));
        assert_eq!(
            Vec::from_iter(texts),
            [
                "HTTP address of member 7=a:4161",
                "the address at which nsqds have asked for channels=",
                "the state of repairs=off",
                "the state of repairs=working",
                "the state of repairs=failing",
                "the expiry of --tls-cert=2",
                "the start of the validity of --tls-cert=1",
            ]
        );
        let [one, other] = ["11", "22"].map(|byte| byte.repeat(32));
        let file = format!(
            "anonymous = ['read', 'nsqd']
            tokens.a = {{ hash = 'sha256:{other}', scopes = ['cluster'] }}
            tokens.b = {{ hash = 'sha256:{one}', scopes = ['write', 'read'], expires = 2030-01-02T03:04:05Z }}"
        );
        assert_eq!(
            from_access_rules(&AccessRules::parse(&file).unwrap())
                .map(|it| format!("{}={}", it.key, it.value)),
            [
                "anonymous in --auth-file=[read, nsqd]",
                "the checksum of the tokens in --auth-file=c459"
            ]
        );
    }
}
