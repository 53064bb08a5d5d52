//! Runs `raftlookupd topic VERB` and `channel VERB`, and reports whether they changed anything.
//!
//! As in nsqlookupd, a request succeeds even if it has no effect, and its response is empty. So the command reads the
//! state of the name first.

use std::time::Duration;

use raftlookupd_raft::storage::registry::values::is_ephemeral;
use serde_json::{Value, json};

use crate::api::{PinnedName, PinnedNames};
use crate::cli::client::ClusterClient;
use crate::cli::fleet::comparison::{format_name, group_names};
use crate::cli::fleet::hints::RETIREMENT_GUIDE;
use crate::cli::fleet::{Deletion, Fleet, OnNsqdsArgs, hints};
use crate::cli::output::{OutputFormat, print_note, print_result};
use crate::error::{CliError, FailureKind};
use crate::text::escape::escape;

/// The end of the help of both commands.
pub(super) const JSON_HELP: &str = "\
JSON fields: topic, channel, and changed. The field changed is null if the command could not read the
earlier state, for example because its token lacks the read scope. --dry-run adds dry_run, and --on-nsqds
adds nsqds {changed [{nsqd, names}], unchanged, left [{nsqd, reason}]}.";

#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args)]
pub(crate) struct ChangeArgs {
    /// Print what would change, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    nsqd_args: OnNsqdsArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub(crate) struct DeleteArgs {
    /// With --on-nsqds: delete even if that destroys messages, also new ones, consumers are connected, or an nsqd cannot be asked.
    /// Without it: delete a declared name although nsqds have it
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    change_args: ChangeArgs,
}

/// What to do with a topic or channel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verb {
    Create,
    Delete,
    Pin,
    Unpin,
}

impl Verb {
    fn as_str(self) -> &'static str {
        match self {
            Verb::Create => "create",
            Verb::Delete => "delete",
            Verb::Pin => "pin",
            Verb::Unpin => "unpin",
        }
    }

    /// Describes the outcome. `changed` is `None` if the earlier state is unknown.
    fn describe(self, name: &str, changed: Option<bool>) -> String {
        match (self, changed) {
            (Verb::Create, Some(true)) => format!("created {name}"),
            (Verb::Delete, Some(true)) => format!("deleted {name}"),
            (Verb::Pin, Some(true)) => format!("pinned {name}"),
            (Verb::Unpin, Some(true)) => format!("unpinned {name}"),
            // The request still restarts the retention period of an idle name.
            (Verb::Create, Some(false)) => format!("{name} already exists"),
            (Verb::Delete, Some(false)) => format!("{name} does not exist, so nothing has changed"),
            (Verb::Pin, Some(false)) => format!("{name} is already pinned, so nothing has changed"),
            (Verb::Unpin, Some(false)) => format!("{name} was not pinned, so nothing has changed"),
            (Verb::Create, None) => format!("{name} exists now, and may have existed before"),
            (Verb::Delete, None) => {
                format!("{name} does not exist now, and may not have existed before")
            }
            (Verb::Pin, None) => format!("{name} is pinned now, and may have been pinned before"),
            (Verb::Unpin, None) => {
                format!("{name} is not pinned now, and may not have been pinned before")
            }
        }
    }
}

/// A change of a topic, or of one of its channels.
pub(super) struct Change {
    verb: Verb,
    topic: String,
    channel: Option<String>,
    args: ChangeArgs,
    is_forced: bool,
}

impl Change {
    pub(super) fn new(verb: Verb, topic: String, channel: Option<String>) -> Change {
        Change {
            verb,
            topic,
            channel,
            args: ChangeArgs::default(),
            is_forced: false,
        }
    }

    pub(super) fn with_args(self, args: ChangeArgs) -> Change {
        Change { args, ..self }
    }

    pub(super) fn with_delete_args(self, args: DeleteArgs) -> Change {
        Change {
            args: args.change_args,
            is_forced: args.force,
            ..self
        }
    }

    pub(super) async fn run(
        &self,
        client: &ClusterClient,
        output: OutputFormat,
    ) -> Result<(), CliError> {
        let fleet = self.args.nsqd_args.fleet(client)?;
        match self.verb {
            Verb::Create => self.create(client, fleet, output).await,
            Verb::Delete => self.delete(client, fleet, output).await,
            Verb::Pin | Verb::Unpin => self.pin_or_unpin(client, output).await,
        }
    }

    async fn create(
        &self,
        client: &ClusterClient,
        fleet: Option<Fleet<'_>>,
        output: OutputFormat,
    ) -> Result<(), CliError> {
        if fleet.is_some() && self.channel.as_deref().is_some_and(is_ephemeral) {
            let reason = "only its consumer should create an #ephemeral channel on an nsqd, because it ends with that consumer";
            return Err(CliError::new(FailureKind::Refused, reason));
        }
        let existed = self.exists(client).await?;
        self.send(client).await?;
        let (json, text) = self.result(existed.map(|existed| !existed));
        if let Some(fleet) = fleet {
            let wanted = group_names([(self.topic.clone(), self.channel.clone())]);
            let mut outcome = fleet
                .create_channels(wanted, self.args.dry_run, Duration::ZERO)
                .await;
            outcome.has_changed_registry = existed != Some(true);
            return outcome.print_after(output, json, &text);
        }
        print_result(output, &json, &text)?;
        if let Some(channel) = self
            .channel
            .as_deref()
            .filter(|channel| !is_ephemeral(channel))
        {
            hints::warn_of_gap(client, &self.topic, channel).await;
        }
        Ok(())
    }

    async fn delete(
        &self,
        client: &ClusterClient,
        fleet: Option<Fleet<'_>>,
        output: OutputFormat,
    ) -> Result<(), CliError> {
        let topic = &*self.topic;
        let channel = self.channel.as_deref();
        let existed = self.exists(client).await?;
        let printed = if let Some(fleet) = &fleet {
            let deletion = Deletion {
                fleet,
                topic,
                channel,
                is_forced: self.is_forced,
                is_dry_run: self.args.dry_run,
            };
            let outcome = deletion.run().await?;
            // The registry's turn comes last, and may not have come.
            let is_kept =
                !self.args.dry_run && !outcome.has_reached_registry && existed != Some(false);
            let (json, text) = if is_kept {
                let changed = (!outcome.is_registry_unknown()).then_some(false);
                (
                    json!({ "topic": topic, "channel": channel, "changed": changed }),
                    String::new(),
                )
            } else {
                self.result(existed)
            };
            outcome.print_after(output, json, &text)
        } else {
            if self.args.dry_run && channel.is_some() && existed == Some(false) {
                // As the member would respond.
                return Err(CliError::new(
                    FailureKind::NotFound,
                    "there is no such channel",
                ));
            }
            let holders = hints::describe_holders_of(client, topic, channel).await;
            if let Some(holders) = &holders
                && !self.is_forced
            {
                refuse_if_declared(client, topic, channel, holders).await?;
            }
            self.send(client).await?;
            let (json, text) = self.result(existed);
            let printed = print_result(output, &json, &text);
            if let Some(holders) = &holders {
                hints::warn_of_holders(topic, channel, holders);
            }
            printed
        };
        warn_if_declared(client, topic, channel, self.args.dry_run).await;
        printed
    }

    async fn pin_or_unpin(
        &self,
        client: &ClusterClient,
        output: OutputFormat,
    ) -> Result<(), CliError> {
        let topic = &*self.topic;
        let channel = self.channel.as_deref();
        let is_pin = self.verb == Verb::Pin;
        if is_pin && (is_ephemeral(topic) || channel.is_some_and(is_ephemeral)) {
            let reason =
                "an #ephemeral name cannot be pinned, because it is removed with its last nsqd";
            return Err(CliError::new(FailureKind::Refused, reason));
        }
        let pins = client.current_pins().await.ok();
        self.send(client).await?;
        let (json, text) = self.result(
            pins.as_ref()
                .map(|pins| pins.has_pin(topic, channel) != is_pin),
        );
        if let Some(pins) = pins.filter(|_| !is_pin) {
            for line in pins.reasons_still_kept(topic, channel) {
                print_note(&line);
            }
        }
        print_result(output, &json, &text)
    }

    /// Whether the registry has the name; `None` if it cannot be read. A dry run and `--on-nsqds` need reads.
    async fn exists(&self, client: &ClusterClient) -> Result<Option<bool>, CliError> {
        match client.exists(&self.topic, self.channel.as_deref()).await {
            Err(error) if self.args.dry_run => Err(error),
            Err(error)
                if self.args.nsqd_args.on_nsqds && error.kind == FailureKind::AccessDenied =>
            {
                Err(error)
            }
            exists => Ok(exists.ok()),
        }
    }

    /// Changes the registry, unless this is a dry run.
    async fn send(&self, client: &ClusterClient) -> Result<(), CliError> {
        let channel = self.channel.as_deref();
        match self.verb {
            _ if self.args.dry_run => Ok(()),
            Verb::Create => client.create(&self.topic, channel).await,
            Verb::Delete => client.delete(&self.topic, channel).await,
            Verb::Pin => client.pin(&self.topic, channel).await,
            Verb::Unpin => client.unpin(&self.topic, channel).await,
        }
    }

    /// Returns the registry's part of the result, as JSON and as text. A change without an effect gets only a note.
    fn result(&self, changed: Option<bool>) -> (Value, String) {
        let name = match &self.channel {
            None => format!("topic {}", self.topic),
            Some(channel) => format!("channel {channel} of {}", self.topic),
        };
        let mut json = json!({ "topic": self.topic, "channel": self.channel, "changed": changed });
        let mut text = self.verb.describe(&name, changed);
        if self.args.dry_run {
            json["dry_run"] = true.into();
        }
        if changed == Some(false) {
            let place = if self.args.nsqd_args.on_nsqds {
                " in the registry"
            } else {
                ""
            };
            print_note(&(text + place));
            return (json, String::new());
        }
        if self.args.dry_run {
            text = format!("would {} {name}", self.verb.as_str());
        }
        (json, text + "\n")
    }
}

/// Whether a deletion removes the name of this pin.
fn is_deleted_with(pin: &PinnedName, topic: &str, channel: Option<&str>) -> bool {
    pin.topic == topic && (channel.is_none() || pin.channel.as_deref() == channel)
}

/// Refuses to delete a declared name from the registry alone, because `apply` cannot undo that: only its next connection
/// lists an nsqd again. A failed read is ignored, because a token may allow the deletion but no reads.
async fn refuse_if_declared(
    client: &ClusterClient,
    topic: &str,
    channel: Option<&str>,
    holders: &str,
) -> Result<(), CliError> {
    // During an election, a stale list is better than none.
    let pins = client.pins().await.unwrap_or_default();
    let mut deleted = pins
        .iter()
        .filter(|pin| is_deleted_with(pin, topic, channel));
    let Some(set) = deleted.find_map(|pin| pin.set.as_deref()) else {
        return Ok(());
    };
    let reason = format!(
        "nothing was changed, because the set {} declares {}, which would remain on {holders}, unlisted until the nsqd reconnects\n\
         to delete it everywhere, see {RETIREMENT_GUIDE}; to delete it only from the registry, add --force",
        escape(set),
        format_name(topic, channel)
    );
    Err(CliError::new(FailureKind::Refused, reason))
}

/// Warns if a deletion has removed declared names. A failed read is ignored, because the deletion has succeeded, and
/// its token may lack the read scope.
async fn warn_if_declared(
    client: &ClusterClient,
    topic: &str,
    channel: Option<&str>,
    is_dry_run: bool,
) {
    if let Ok(PinnedNames { mut pinned }) = client.current_pins().await {
        pinned.retain(|pin| is_deleted_with(pin, topic, channel));
        if !is_dry_run {
            hints::warn_of_missing(&pinned);
        } else if let Some(set) = pinned.iter().find_map(|pin| pin.set.as_ref()) {
            print_note(&format!(
                "warning: the set {set} declares what would be deleted"
            ));
        }
    }
}
