//! Runs `raftlookupd apply`: declares the topics and channels of a file, so that they exist before their first message.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use clap::Args;
use raftlookupd_raft::storage::registry::values::RegistrationKey;
use serde::Serialize;
use serde_json::{Value, json};

use crate::api::PinnedName;
use crate::cli::client::concurrent::for_each_concurrent;
use crate::cli::client::retry::{RETRY_TIMEOUT, retry};
use crate::cli::client::{ClientArgs, ClusterClient};
use crate::cli::declaration::Declaration;
use crate::cli::fleet::comparison::group_names;
use crate::cli::fleet::{OnNsqdsArgs, hints};
use crate::cli::output::{OutputFormat, print_note, print_result};
use crate::error::{CliError, FailureKind};
use crate::text::durations::parse_duration_with_days;
use crate::text::user_file::read_up_to;

/// The size limit of a file, which bounds the memory that parsing takes.
const MAX_FILE_MIB: u64 = 16;

/// The limit of the names in a file, which bounds the memory that comparing and printing take. With short names, the
/// size limit alone would admit three times as many.
const MAX_NAMES: usize = 1_000_000;

/// Declares the topics and channels of a file, so that they exist before their first message
///
/// An nsqd asks for the channels of a topic when it gets the first message of it. What is declared here
/// then gets that message, even if no consumer has connected yet. The names are also kept while no nsqd
/// has them, for as long as the file declares them.
///
/// An nsqd that already has the topic does not ask again, so the members create the channels there within
/// seconds. If they run with --repair-channels=off, only this command does that, with --on-nsqds.
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_help = "\
The file, in TOML or JSON, names a set of topics, and lists the channels of each topic:
  set = \"shop\"
  [topics]
  orders = [\"billing\", \"shipping\"]
  audit = []
A file can have up to 16 MiB and 1000000 names. Each channel is a name, and so is a topic without channels.
Examples:
  raftlookupd apply topics.toml --dry-run
  raftlookupd apply topics.toml --on-nsqds --prune --wait
  raftlookupd topics --output=declared > topics.toml
JSON fields: set, dry_run, unchanged (a count), and three lists of {topic, channel}: declared, withdrawn and
no_longer_declared. With --on-nsqds, also nsqds {changed [{nsqd, names}], unchanged, left [{nsqd, reason}]}.
Exit status: 0 everything is declared, 2 the file or a flag is invalid, 3 no endpoint responds, 4 there is
no quorum, 1 an nsqd is left, or another failure. After 2, 3 or 4, nothing was changed. You can safely run
the command again."
)]
pub(crate) struct ApplyCommand {
    /// The file to apply, or - for standard input
    file: PathBuf,
    /// Print what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Withdraw this set's declarations of names that are no longer in the file. Nothing is deleted, but the
    /// names can expire again if the members have a --registration-retention
    #[arg(long)]
    prune: bool,
    /// Retry until there is a quorum, for up to this duration (10 minutes if none is given). With --on-nsqds, also wait
    /// for listed nsqds that are reconnecting
    #[arg(long, value_name = "DURATION", num_args = 0..=1, require_equals = true,
        default_missing_value = "10m", value_parser = parse_duration_with_days)]
    wait: Option<Duration>,
    #[command(flatten)]
    nsqd_args: OnNsqdsArgs,
    #[command(flatten)]
    client_args: ClientArgs,
}

/// The changes that make the cluster match a file.
#[derive(Debug, Default, PartialEq, Eq)]
struct SetDiff {
    missing: Vec<RegistrationKey>,
    /// The names that the set still has, but the file no longer declares.
    surplus: Vec<RegistrationKey>,
    unchanged: usize,
}

/// Compares a file with the pins of its set.
fn compare(declared: &BTreeSet<RegistrationKey>, pinned: Vec<PinnedName>) -> SetDiff {
    let mut difference = SetDiff::default();
    let mut present = BTreeSet::new();
    for pin in pinned {
        let name = (pin.topic, pin.channel);
        if !declared.contains(&name) {
            difference.surplus.push(name);
        } else if pin.listed {
            // A declared name that is not listed was deleted since, and counts as missing.
            present.insert(name);
        }
    }
    difference.unchanged = present.len();
    difference.missing = declared.difference(&present).cloned().collect();
    difference
}

/// Reads the file, and declares the missing names. After a failure, the names that were already declared are kept.
pub(crate) async fn run(apply: ApplyCommand) -> Result<(), CliError> {
    let Declaration { set, names } = read_declaration(&apply.file)?;
    let client = Rc::new(apply.client_args.client()?);
    let fleet = apply.nsqd_args.fleet(&client)?;
    let retry_timeout = apply.wait.unwrap_or_default();
    let started_at = Instant::now();
    let read = async || client.declared_by(&set).await;
    let pinned = match read().await {
        Err(error) if error.kind.is_retryable() && !retry_timeout.is_zero() => {
            print_note(&format!("waiting for the cluster: {}", error.reason));
            retry(retry_timeout, read).await?
        }
        pinned => pinned?,
    };
    let mut difference = compare(&names, pinned);
    let kept = if apply.prune {
        Vec::new()
    } else {
        std::mem::take(&mut difference.surplus)
    };
    if !apply.dry_run {
        let retry_timeout = retry_timeout.max(RETRY_TIMEOUT);
        write_difference(&client, retry_timeout, &set, &difference).await?;
    }
    let output = apply.client_args.output;
    // JSON takes several times as much memory as the names themselves.
    let json_result = match output {
        OutputFormat::Table => Value::Null,
        OutputFormat::Json => json!({
            "set": set,
            "dry_run": apply.dry_run,
            "declared": to_json_names(&difference.missing),
            "withdrawn": to_json_names(&difference.surplus),
            "no_longer_declared": to_json_names(&kept),
            "unchanged": difference.unchanged,
        }),
    };
    let text = difference.to_text(apply.dry_run);
    if !kept.is_empty() {
        let count = kept.len();
        print_note(&format!(
            "the set {set} also keeps {count} names that are not in the file; --prune withdraws them"
        ));
    }
    let names = group_names(names);
    let result = if let Some(fleet) = &fleet {
        let remaining = retry_timeout.saturating_sub(started_at.elapsed());
        let mut outcome = fleet.create_channels(names, apply.dry_run, remaining).await;
        outcome.has_changed_registry = difference.len() > 0;
        outcome.print_after(output, json_result, &text)
    } else {
        print_result(output, &json_result, &text)?;
        hints::warn_of_gaps(&client, &names, apply.dry_run).await;
        Ok(())
    };
    hints::warn_of_withdrawn(&client, fleet.as_ref(), &set, &difference.surplus).await;
    result
}

/// Declares the missing names, and then withdraws the surplus ones.
async fn write_difference(
    client: &Rc<ClusterClient>,
    retry_timeout: Duration,
    set: &str,
    difference: &SetDiff,
) -> Result<(), CliError> {
    let mut done = 0;
    // In this order, a topic whose channels are all replaced stays declared throughout.
    for (names, is_wanted) in [(&difference.missing, true), (&difference.surplus, false)] {
        let write = |(topic, channel): RegistrationKey| {
            let client = client.clone();
            let set = set.to_string();
            async move {
                let request = async || {
                    if is_wanted {
                        client.declare(&set, &topic, channel.as_deref()).await
                    } else {
                        client.withdraw(&set, &topic, channel.as_deref()).await
                    }
                };
                retry(retry_timeout, request).await
            }
        };
        let count = |()| {
            done += 1;
            Ok(())
        };
        let written = for_each_concurrent(names.iter().cloned(), write, count).await;
        written.map_err(|error| describe_partial_change(error, done, difference.len()))?;
    }
    Ok(())
}

fn describe_partial_change(error: CliError, done: usize, total: usize) -> CliError {
    let reason = format!(
        "{}\n{done} of {total} names are done: run the command again",
        error.reason
    );
    // Scripts take the other exit statuses to mean that nothing was changed.
    let kind = if done > 0 {
        FailureKind::Other
    } else {
        error.kind
    };
    CliError::new(kind, reason)
}

fn read_declaration(path: &Path) -> Result<Declaration, CliError> {
    let read = match path.to_str() {
        Some("-") => read_up_to(std::io::stdin(), MAX_FILE_MIB),
        _ => File::open(path).and_then(|file| read_up_to(file, MAX_FILE_MIB)),
    };
    let shown = path.display();
    let content = read.map_err(|error| {
        CliError::new(FailureKind::Usage, format!("cannot read {shown}: {error}"))
    })?;
    let declaration = Declaration::parse(&content).map_err(|mut errors| {
        let last = errors.pop().unwrap_or_default();
        for message in errors {
            print_note(&format!("{shown}: {message}"));
        }
        CliError::new(FailureKind::Usage, format!("{shown}: {last}"))
    })?;
    let count = declaration.names.len();
    if count > MAX_NAMES {
        let reason = format!(
            "{shown}: it declares {count} names, more than the limit of {MAX_NAMES}: split it into several sets"
        );
        return Err(CliError::new(FailureKind::Usage, reason));
    }
    Ok(declaration)
}

/// A name in the JSON output. `json!` would copy a [`Value`], and so hold each name twice.
#[derive(Serialize)]
struct JsonName<'a> {
    topic: &'a str,
    channel: Option<&'a str>,
}

fn to_json_names(names: &[RegistrationKey]) -> Vec<JsonName<'_>> {
    names
        .iter()
        .map(|(topic, channel)| JsonName {
            topic,
            channel: channel.as_deref(),
        })
        .collect()
}

impl SetDiff {
    /// The number of changes.
    fn len(&self) -> usize {
        self.missing.len() + self.surplus.len()
    }

    fn to_text(&self, dry_run: bool) -> String {
        let line = |sign: char| {
            move |(topic, channel): &RegistrationKey| match channel {
                None => format!("{sign} topic {topic}\n"),
                Some(channel) => format!("{sign} channel {topic}/{channel}\n"),
            }
        };
        let declared = self.missing.iter().map(line('+'));
        let lines: String = declared.chain(self.surplus.iter().map(line('-'))).collect();
        let declared = self.missing.len();
        let withdrawn = self.surplus.len();
        let title = if dry_run { "would be " } else { "" };
        let unchanged = self.unchanged;
        format!(
            "{lines}{title}declared: {declared}, withdrawn: {withdrawn}, unchanged: {unchanged}\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_states_the_limits() {
        let command = ApplyCommand::augment_args(clap::Command::new("apply"));
        let help = command.get_after_help().unwrap().to_string();
        assert!(help.contains(&format!("{MAX_FILE_MIB} MiB and {MAX_NAMES} names")));
    }

    #[test]
    fn a_file_with_too_many_names_is_refused() {
        let channels = Vec::from_iter((0..1_000).map(|n| n.to_string()));
        let topics = (0..=MAX_NAMES / channels.len()).map(|n| (n.to_string(), json!(channels)));
        let file = tempfile::NamedTempFile::new().unwrap();
        let content = json!({ "set": "a", "topics": Value::from_iter(topics) });
        std::fs::write(&file, content.to_string()).unwrap();
        let reason = read_declaration(file.path()).map(drop).unwrap_err().reason;
        assert!(
            reason.contains("1001000 names, more than the limit of 1000000"),
            "{reason}"
        );
    }

    #[test]
    fn missing_and_surplus_names_are_found() {
        let name =
            |topic: &str, channel: Option<&str>| (topic.to_string(), channel.map(String::from));
        let pinned = |(topic, channel): RegistrationKey, listed| PinnedName {
            topic,
            channel,
            set: Some("shop".into()),
            listed,
        };
        let declared = [name("a", None), name("b", Some("x")), name("b", Some("y"))];
        let found = vec![
            pinned(name("a", None), true),
            pinned(name("b", None), true),
            pinned(name("b", Some("x")), false),
        ];
        let difference = compare(&declared.into(), found);
        assert_eq!(
            difference.to_text(true),
            "+ channel b/x\n+ channel b/y\n- topic b\nwould be declared: 2, withdrawn: 1, unchanged: 1\n"
        );
    }
}
