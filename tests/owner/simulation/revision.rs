//! Checks that the revision of the pending registrations changes whenever they do. Shared scans and watchers rely on it.

use raftlookupd::nsqd::owner::{PendingRegistrations, PendingScope, ReceiptId};

use super::names::TOPICS;
use super::world::World;

impl World {
    /// Runs a step that changes neither the time nor the member's registry.
    pub fn with_revision_check(&mut self, node_index: usize, step: impl FnOnce(&mut World)) {
        let now = self.time_at(node_index);
        let owner = &mut self.nodes[node_index].member.owner;
        // This expires nothing, but gives the owner the time of the step.
        owner.expire_receipts(now, ReceiptId(0), None);
        let revision = owner.pending_revision();
        let before = self.scan_all(node_index);
        step(self);
        if self.nodes[node_index].member.owner.pending_revision() == revision {
            let after = self.scan_all(node_index);
            if after != before {
                let text = format!("node {node_index} went from {before:?} to {after:?}");
                self.report_violation("same revision", text);
            }
        }
    }

    /// The results of all scans that find something.
    fn scan_all(&self, node_index: usize) -> Vec<PendingRegistrations> {
        let member = &self.nodes[node_index].member;
        if !member.owner.has_pending() {
            return Vec::new();
        }
        TOPICS
            .iter()
            .map(|topic| PendingScope::Lookup((*topic).into()))
            .chain([PendingScope::Nodes])
            .map(|scope| member.pending(scope, self.query_context_at(node_index), true))
            .filter(|pending| !pending.is_empty())
            .collect()
    }
}
