//! Records and prints what a change has done on the nsqds.

use std::collections::{BTreeMap, BTreeSet};

use raftlookupd_raft::storage::registry::values::RegistrationKey;
use serde_json::{Value, json};

use super::comparison::format_name;
use crate::cli::output::{OutputFormat, pluralize, print_note, print_result};
use crate::error::{CliError, FailureKind};
use crate::text::escape::escape;

pub(crate) const NO_NSQDS_WARNING: &str = "warning: this cluster lists no nsqd, so none was visited; a running nsqd connects within 30 seconds of a member's start";

/// The result of a change, by the addresses of the nsqds.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(super) is_deletion: bool,
    pub(super) is_dry_run: bool,
    /// Whether the command has changed the registry.
    pub(crate) has_changed_registry: bool,
    /// Whether the registry's turn in a deletion has come. An ephemeral name is gone by then.
    pub(crate) has_reached_registry: bool,
    pub(super) visited: BTreeSet<String>,
    /// The names that were created or deleted.
    pub(super) changed: BTreeMap<String, Vec<RegistrationKey>>,
    /// The nsqds that have not confirmed, each with the reason.
    pub(super) left: BTreeMap<String, String>,
    /// A failure that belongs to no nsqd, and has ended the work.
    pub(super) error: Option<CliError>,
}

impl Outcome {
    pub(super) fn record(
        &mut self,
        nsqd: String,
        changed: Vec<RegistrationKey>,
        failure: Option<String>,
    ) {
        if !changed.is_empty() {
            self.changed.insert(nsqd.clone(), changed);
        }
        self.left
            .extend(failure.map(|reason| (nsqd.clone(), reason)));
        self.visited.insert(nsqd);
    }

    /// Prints the registry's part of a result together with this one. Fails unless every nsqd has confirmed.
    pub(crate) fn print_after(
        &self,
        output: OutputFormat,
        mut json: Value,
        text: &str,
    ) -> Result<(), CliError> {
        json["nsqds"] = self.to_json();
        print_result(output, &json, &format!("{text}{}", self.to_text()))?;
        let mut lines = failure_lines(&self.left);
        lines.extend(self.error.iter().map(|error| error.reason.clone()));
        if lines.is_empty() {
            if self.visited.is_empty() {
                print_note(NO_NSQDS_WARNING);
            }
            return Ok(());
        }
        let problem = match self.left.len() {
            0 => "the change on the nsqds is not complete".into(),
            count => format!("{} did not confirm", pluralize(count, "nsqd")),
        };
        lines.push(format!("{problem}: you can safely run the command again"));
        // Scripts take the other exit statuses to mean that nothing was changed. An nsqd that is left may have been.
        let may_have_changed =
            !self.is_dry_run && (self.has_changed_registry || !self.changed.is_empty());
        let error = self
            .error
            .as_ref()
            .filter(|_| self.left.is_empty() && !may_have_changed);
        let kind = error.map_or(FailureKind::Other, |error| error.kind);
        Err(CliError::new(kind, lines.join("\n")))
    }

    /// Whether the registry may have taken a change whose response was lost.
    pub(crate) fn is_registry_unknown(&self) -> bool {
        self.error
            .as_ref()
            .is_some_and(|error| error.kind == FailureKind::OutcomeUnknown)
    }

    fn unchanged(&self) -> usize {
        let is_unchanged =
            |nsqd: &&String| !self.changed.contains_key(*nsqd) && !self.left.contains_key(*nsqd);
        self.visited.iter().filter(is_unchanged).count()
    }

    fn to_json(&self) -> Value {
        let changed = self
            .changed
            .iter()
            .map(|(nsqd, names)| json!({ "nsqd": nsqd, "names": format_names(names) }));
        json!({ "changed": changed.collect::<Vec<_>>(), "unchanged": self.unchanged(), "left": failures_to_json(&self.left) })
    }

    fn to_text(&self) -> String {
        let sign = if self.is_deletion { '-' } else { '+' };
        let mut text = String::new();
        for (nsqd, names) in &self.changed {
            text += &format!(
                "{sign} on {}: {}\n",
                escape(nsqd),
                format_names(names).join(", ")
            );
        }
        let title = if self.is_dry_run {
            "to be changed"
        } else {
            "changed"
        };
        let changed = self.changed.len();
        let unchanged = self.unchanged();
        let left = self.left.len();
        text + &format!("nsqds {title}: {changed}, unchanged: {unchanged}, left: {left}\n")
    }
}

fn format_names(names: &[RegistrationKey]) -> Vec<String> {
    names
        .iter()
        .map(|(topic, channel)| format_name(topic, channel.as_deref()))
        .collect()
}

/// One line for each nsqd that has failed. Both its address and the reason can contain its own text.
pub(crate) fn failure_lines(failures: &BTreeMap<String, String>) -> Vec<String> {
    failures
        .iter()
        .map(|(nsqd, reason)| format!("{}: {}", escape(nsqd), escape(reason)))
        .collect()
}

pub(crate) fn failures_to_json(failures: &BTreeMap<String, String>) -> Value {
    failures
        .iter()
        .map(|(nsqd, reason)| json!({ "nsqd": nsqd, "reason": reason }))
        .collect()
}
