//! Tells an nsqd that has stopped during a command from one that has failed. A stop is no fault of the command.

use std::collections::BTreeSet;

use super::{REGISTRATION_DELAY, visit_each};
use crate::api::RegisteredNsqd;
use crate::cli::client::ClusterClient;
use crate::cli::output::print_note;
use crate::text::escape::escape;

/// Whether the registry would show this nsqd's stop. Only a member that holds its session sees one, and a hidden nsqd is
/// missing from the list already.
pub(crate) fn is_stop_visible(nsqd: &RegisteredNsqd) -> bool {
    !nsqd.members.is_empty() && !nsqd.hidden
}

/// Waits until the registry can show the stop of an nsqd that has just failed to respond. An nsqd closes its ports before its
/// sessions.
pub(crate) async fn wait_for_unlisting() {
    tokio::time::sleep(REGISTRATION_DELAY).await;
}

/// Finds and reports the nsqds that have stopped, among those that were connected and have since failed to respond.
pub(crate) async fn find_stopped(client: &ClusterClient, failed: Vec<&str>) -> BTreeSet<String> {
    if failed.is_empty() {
        return BTreeSet::new();
    }
    wait_for_unlisting().await;
    let is_unlisted =
        async |nsqd: &str| matches!(client.nsqd(nsqd).await, Ok(None)).then(|| nsqd.to_string());
    let stopped = visit_each("looking for stopped nsqds", failed, is_unlisted).await;
    let stopped = BTreeSet::from_iter(stopped.into_iter().flatten());
    for nsqd in &stopped {
        print_note(&format!(
            "skipping {}: it has stopped meanwhile",
            escape(nsqd)
        ));
    }
    stopped
}
