//! Selects the nsqds that a command visits. PURE.

use crate::api::RegisteredNsqd;
use crate::error::{CliError, FailureKind};

/// What a command does on the nsqds. That decides about the *hidden* ones, which lookups no longer list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A hidden nsqd has probably stopped, and would fail every change for as long as its record lasts.
    Change,
    /// A hidden nsqd may hold messages, so no sum is complete without it.
    Count,
    /// An nsqd that is hidden because its members are down needs new members most.
    UpdateLookupds,
}

/// The registered nsqds, divided by what a command does about them.
#[derive(Debug, Default)]
pub(crate) struct Selection {
    pub(crate) to_visit: Vec<RegisteredNsqd>,
    /// The hidden nsqds that are left out.
    pub(crate) hidden: Vec<RegisteredNsqd>,
    /// The nsqds that are left out because the user has named others.
    pub(crate) unnamed: Vec<RegisteredNsqd>,
}

/// Selects among all registered nsqds. `names` has broadcast addresses with a TCP or HTTP port, and is empty for all.
pub(crate) fn select(
    all: Vec<RegisteredNsqd>,
    purpose: Purpose,
    names: &[String],
) -> Result<Selection, CliError> {
    let mut selection = Selection::default();
    for nsqd in all {
        let is_included = match purpose {
            Purpose::Change => !nsqd.hidden,
            Purpose::Count => true,
            Purpose::UpdateLookupds => !nsqd.hidden || is_hidden_without_members(&nsqd),
        };
        if !is_included {
            selection.hidden.push(nsqd);
        } else if names.is_empty() || names.iter().any(|name| has_name(&nsqd, name)) {
            selection.to_visit.push(nsqd);
        } else {
            selection.unnamed.push(nsqd);
        }
    }
    let is_found = |name: &&String| selection.to_visit.iter().any(|nsqd| has_name(nsqd, name));
    if let Some(unknown) = names.iter().find(|name| !is_found(name)) {
        let reason = format!("no nsqd {unknown} is registered; see raftlookupd nsqds");
        return Err(CliError::new(FailureKind::NotFound, reason));
    }
    Ok(selection)
}

fn has_name(RegisteredNsqd { producer, .. }: &RegisteredNsqd, name: &str) -> bool {
    [producer.tcp_port, producer.http_port]
        .iter()
        .any(|port| format!("{}:{port}", producer.broadcast_address) == name)
}

/// Whether lookups omit an nsqd because none of its members is left. It may be running, with messages that no consumer
/// finds.
pub(crate) fn is_hidden_without_members(nsqd: &RegisteredNsqd) -> bool {
    nsqd.hidden && nsqd.members.is_empty()
}

/// Whether any member has a session of the nsqd. A restored copy of a cluster lists the nsqds of the original for a while.
pub(crate) fn is_connected(nsqd: &RegisteredNsqd) -> bool {
    !nsqd.members.is_empty() || !nsqd.connections.is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn nsqd(fields: serde_json::Value) -> RegisteredNsqd {
        let mut nsqd = json!({
            "broadcast_address": "h", "tcp_port": 1, "http_port": 2, "members": ["a"], "connections": [],
            "absent_members": [], "adopted_from": [], "hidden": false, "remote_addresses": [], "pending": false, "pending_topics": [],
        });
        nsqd.as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        serde_json::from_value(nsqd).unwrap()
    }

    #[test]
    fn the_purpose_decides_about_hidden_nsqds() {
        for (purpose, expected) in [
            (Purpose::Change, "listed"),
            (Purpose::Count, "listed silent stranded"),
            (Purpose::UpdateLookupds, "listed stranded"),
        ] {
            let all = vec![
                nsqd(json!({"broadcast_address": "listed"})),
                nsqd(json!({"broadcast_address": "silent", "hidden": true})),
                nsqd(json!({"broadcast_address": "stranded", "hidden": true, "members": []})),
            ];
            let selection = select(all, purpose, &[]).unwrap();
            let hosts: Vec<&str> = selection
                .to_visit
                .iter()
                .map(|nsqd| &*nsqd.producer.broadcast_address)
                .collect();
            assert_eq!(hosts.join(" "), expected);
            assert_eq!(hosts.len() + selection.hidden.len(), 3);
        }
    }
}
