//! Runs the commands that show and change what the registry holds: `raftlookupd lookup`, `watch`,
//! `explain`, `topic create` and others, and `status`.
//!
//! As with `raftlookupd cluster`, all requests go to the HTTP interface of the first endpoint that responds, and the
//! exit status says what happened.
//!
//! - `show` formats results as text. PURE.
//! - `events` prints and follows the history.
//! - `watch` follows the changes of a topic.

mod events;
mod show;
mod watch;

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand};
use raftlookupd_raft::storage::registry::values::is_ephemeral;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::api::{Channels, Explained, IdleNames, Lookup, Nodes, PinnedNames, Topics};
use crate::commands::address::{Address, parse_nsqd_address};
use crate::commands::endpoints::{ClusterClient, Target, parse};
use crate::commands::output::{Output, note, print, print_text};
use crate::commands::{apply, cluster, migrate, name};
use crate::durations::{format_duration, parse_long_duration};
use crate::error::{Failed, FailureKind};
use show::names;
use watch::watch;

/// A command about the registry, with its flags.
#[derive(Debug)]
pub(super) struct RegistryCommand {
    pub(super) target: Target,
    verb: Verb,
}

/// Each [`Verb`] is a top-level command with the flags of [`Target`]. clap's derive macros cannot add flags to all
/// variants at once.
impl Subcommand for RegistryCommand {
    fn augment_subcommands(program: Command) -> Command {
        let target = Target::augment_args(Command::new("target"));
        let verbs = Verb::augment_subcommands(Command::new("verbs"));
        let with_target = |verb: &Command| verb.clone().args(target.get_arguments());
        program.subcommands(verbs.get_subcommands().map(with_target))
    }

    fn augment_subcommands_for_update(program: Command) -> Command {
        Self::augment_subcommands(program)
    }

    fn has_subcommand(name: &str) -> bool {
        Verb::has_subcommand(name)
    }
}

impl FromArgMatches for RegistryCommand {
    fn from_arg_matches(program: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = program.subcommand().map_or(program, |(_, flags)| flags);
        Ok(RegistryCommand {
            verb: Verb::from_arg_matches(program)?,
            target: Target::from_arg_matches(flags)?,
        })
    }

    fn update_from_arg_matches(&mut self, program: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(program).map(|command| *self = command)
    }
}

/// The commands about the registry.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum Verb {
    /// Shows the members, their problems, and the size of the registry
    #[command(after_help = "\
Example:
  raftlookupd status --endpoints=host1:4161,host2:4161
Exit status: 0 healthy, 1 not healthy, 3 no endpoint responds, 4 there is no quorum.")]
    Status,
    /// Shows the producers and channels of a topic, as consumers see them
    #[command(after_help = "\
Example:
  raftlookupd lookup orders")]
    Lookup {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
    },
    /// Prints the producers and channels of a topic, then each change, until interrupted
    ///
    /// With --output=json, each line is a complete lookup response.
    #[command(after_help = "\
Example:
  raftlookupd watch orders --endpoints=host1:4161,host2:4161")]
    Watch {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
    },
    /// Lists all topics
    #[command(after_help = "\
Example:
  raftlookupd topics | grep orders
  raftlookupd topics --output=declared > topics.toml   for raftlookupd apply")]
    Topics {
        /// Same as --output=declared: print a file for raftlookupd apply
        #[arg(long)]
        declared: bool,
        /// With --declared: nsqlookupds to read instead of the cluster
        #[arg(long, value_name = "URL,...", value_delimiter = ',', value_parser = Address::parse,
            requires = "declared")]
        from: Vec<Address>,
    },
    /// Lists the channels of a topic
    #[command(after_help = "\
Example:
  raftlookupd channels orders")]
    Channels {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
    },
    /// Lists the connected nsqds
    #[command(after_help = "\
Example:
  raftlookupd nodes --output=json | jq -r '.producers[].broadcast_address'")]
    Nodes,
    /// Explains why an nsqd is or is not listed for a topic
    #[command(after_help = "\
Examples:
  raftlookupd explain orders              all nsqds with this topic
  raftlookupd explain orders nsqd1:4150   one nsqd")]
    Explain {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
        /// Broadcast address of an nsqd, and its TCP or HTTP port
        #[arg(value_name = "ADDRESS:PORT", value_parser = parse_nsqd_address)]
        producer: Option<String>,
    },
    /// Shows what changed in the registry, when, and who caused it
    #[command(after_help = "\
Examples:
  raftlookupd events --follow
  raftlookupd events --topic=orders --since=24h")]
    Events(Events),
    /// Hides an nsqd from lookups of a topic for --tombstone-lifetime
    #[command(after_help = "\
Example:
  raftlookupd tombstone orders nsqd1:4151")]
    Tombstone {
        /// The topic
        #[arg(value_parser = name)]
        topic: String,
        /// Broadcast address of an nsqd, and its TCP or HTTP port
        #[arg(value_name = "ADDRESS:PORT", value_parser = parse_nsqd_address)]
        node: String,
    },
    /// Lists topics and channels that no nsqd has, and when they expire
    #[command(after_help = "\
Examples:
  raftlookupd idle
  raftlookupd idle --dry-run=168h   show what a --registration-retention of a week would remove")]
    Idle {
        /// Show only the names that would be removed if --registration-retention had this value
        #[arg(long, value_name = "DURATION", value_parser = parse_long_duration)]
        dry_run: Option<Duration>,
    },
    /// Creates, deletes or pins a topic
    #[command(subcommand)]
    Topic(TopicVerb),
    /// Creates, deletes or pins a channel
    #[command(subcommand)]
    Channel(ChannelVerb),
}

/// Rewrites `--output=declared` as `--declared`, because only `topics` has this output format.
pub(super) fn declared_as_flag(words: Vec<OsString>) -> Vec<OsString> {
    let mut known: Vec<OsString> = Vec::new();
    for word in words {
        let is_value = word == "declared" && known.pop_if(|last| last == "--output").is_some();
        if is_value || word == "--output=declared" {
            known.push("--declared".into());
        } else {
            known.push(word);
        }
    }
    known
}

/// Which events to show.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct Events {
    /// Only events about this topic and its channels
    #[arg(long, value_parser = name)]
    pub(super) topic: Option<String>,
    /// Only events about this nsqd: its broadcast address, and its TCP or HTTP port
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_nsqd_address)]
    pub(super) producer: Option<String>,
    /// Only events newer than this duration, such as 24h, or after the event with this id
    #[arg(long, value_name = "DURATION|ID")]
    pub(super) since: Option<String>,
    /// Number of events to show, up to 1000
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(super) limit: u16,
    /// Keep printing new events until interrupted
    #[arg(long)]
    pub(super) follow: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct TopicName {
    /// The topic
    #[arg(value_parser = name)]
    pub(super) topic: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ChannelName {
    #[command(flatten)]
    pub(super) of: TopicName,
    /// The channel
    #[arg(value_parser = name)]
    pub(super) channel: String,
}

/// The subcommands of `raftlookupd topic`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum TopicVerb {
    /// Creates a topic that no nsqd has registered yet
    #[command(after_help = "\
Example:
  raftlookupd topic create orders")]
    Create(TopicName),
    /// Deletes a topic from the registry, with all its channels
    ///
    /// nsqds keep the topic, and register it again when they reconnect. To delete the topic from the nsqds as well, use
    /// nsqadmin.
    #[command(after_help = "\
Example:
  raftlookupd topic delete orders")]
    Delete(TopicName),
    /// Keeps a topic and its channels even if no nsqd has them
    #[command(after_help = "\
Example:
  raftlookupd topic pin orders")]
    Pin(TopicName),
    /// Unpins a topic, so that it can expire after --registration-retention
    #[command(after_help = "\
Example:
  raftlookupd topic unpin orders")]
    Unpin(TopicName),
}

/// The subcommands of `raftlookupd channel`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(super) enum ChannelVerb {
    /// Creates a channel, and its topic
    ///
    /// An nsqd that receives the topic's first message creates the channel, so no message is lost before a consumer
    /// connects.
    #[command(after_help = "\
Example:
  raftlookupd channel create orders billing")]
    Create(ChannelName),
    /// Deletes a channel from the registry
    ///
    /// nsqds keep the channel, and register it again when they reconnect. To delete the channel from the nsqds as well,
    /// use nsqadmin.
    #[command(after_help = "\
Example:
  raftlookupd channel delete orders billing")]
    Delete(ChannelName),
    /// Keeps a channel even if no nsqd has it
    #[command(after_help = "\
Example:
  raftlookupd channel pin orders billing")]
    Pin(ChannelName),
    /// Unpins a channel, so that it can expire after --registration-retention
    #[command(after_help = "\
Example:
  raftlookupd channel unpin orders billing")]
    Unpin(ChannelName),
}

/// Runs a command. Results go to standard output, and warnings about stale results to standard error.
pub(super) async fn run(registry: RegistryCommand) -> Result<(), Failed> {
    let client = registry.target.client()?;
    let output = registry.target.output;
    match registry.verb {
        Verb::Status => cluster::status(&client, output).await,
        Verb::Lookup { topic } => {
            let answer = client.read("/lookup", &[("topic", &topic)]).await?;
            show(output, &answer, |found: Lookup| found.text(&topic))
        }
        Verb::Watch { topic } => watch(&client, output, &topic).await,
        Verb::Topics {
            declared: true,
            from,
        } => {
            let topics = migrate::durable_names(&registry.target, &from).await?;
            print_text(&apply::write(&topics))
        }
        Verb::Topics { .. } => {
            let answer = client.get("/topics").await?;
            show(output, &answer, |found: Topics| names(&found.topics))
        }
        Verb::Channels { topic } => {
            let answer = client.read("/channels", &[("topic", &topic)]).await?;
            show(output, &answer, |found: Channels| names(&found.channels))
        }
        Verb::Nodes => {
            let answer = client.get("/nodes").await?;
            show(output, &answer, |found: Nodes| found.text())
        }
        Verb::Explain {
            topic,
            producer: None,
        } => {
            let answer = client.read("/explain", &[("topic", &topic)]).await?;
            show(output, &answer, |found: Explained| found.of_topic())
        }
        Verb::Explain {
            topic,
            producer: Some(producer),
        } => {
            let answer = explain(&client, &topic, &producer).await?;
            let arguments = [("topic", &*topic), ("producer", &producer)];
            let all: Vec<Explained> = client
                .read_each("/explain", &arguments)
                .await
                .into_values()
                .collect();
            show(output, &answer, |found: Explained| found.of_producer(&all))
        }
        Verb::Events(which) => events::follow(&client, output, &which).await,
        Verb::Idle { dry_run } => {
            let dry_run = dry_run.map(format_duration);
            let arguments = dry_run.as_deref().map(|retention| ("dry_run", retention));
            let answer = client.read("/idle", arguments.as_slice()).await?;
            show(output, &answer, |found: IdleNames| found.text())
        }
        Verb::Tombstone { topic, node } => tombstone(&client, output, &topic, &node).await,
        Verb::Topic(verb) => {
            let (path, done, name) = match &verb {
                TopicVerb::Create(name) => ("/topic/create", "created", name),
                TopicVerb::Delete(name) => ("/topic/delete", "deleted", name),
                TopicVerb::Pin(name) => ("/topic/pin", "pinned", name),
                TopicVerb::Unpin(name) => ("/topic/unpin", "unpinned", name),
            };
            change(&client, output, path, done, &name.topic, None).await
        }
        Verb::Channel(verb) => {
            let (path, done, name) = match &verb {
                ChannelVerb::Create(name) => ("/channel/create", "created", name),
                ChannelVerb::Delete(name) => ("/channel/delete", "deleted", name),
                ChannelVerb::Pin(name) => ("/channel/pin", "pinned", name),
                ChannelVerb::Unpin(name) => ("/channel/unpin", "unpinned", name),
            };
            let (topic, channel) = (&name.of.topic, &name.channel);
            change(&client, output, path, done, topic, Some(channel)).await
        }
    }
}

fn show<T: DeserializeOwned>(
    output: Output,
    answer: &Value,
    text: impl FnOnce(T) -> String,
) -> Result<(), Failed> {
    print(output, answer, &text(parse(answer)?))
}

async fn explain(client: &ClusterClient, topic: &str, producer: &str) -> Result<Value, Failed> {
    let arguments = [("topic", topic), ("producer", producer)];
    client.read("/explain", &arguments).await
}

/// nsqlookupd accepts any node, and reports no error if the tombstone hides nothing. Here the node is looked up first,
/// so that either of its ports is accepted and a misspelt address is an error.
async fn tombstone(
    client: &ClusterClient,
    output: Output,
    topic: &str,
    node: &str,
) -> Result<(), Failed> {
    let explained: Explained = parse(&explain(client, topic, node).await?)?;
    let registered = explained
        .producers
        .first()
        .filter(|one| one.is_registered());
    let found = registered.and_then(|one| Some((&one.broadcast_address, one.http_port?)));
    let Some((address, port)) = found else {
        return Err(Failed::new(FailureKind::NotFound, explained.summary));
    };
    let by_http_port = format!("{address}:{port}");
    let arguments = [("topic", topic), ("node", &*by_http_port)];
    client
        .post_idempotent("/topic/tombstone", &arguments)
        .await?;
    let answer = explain(client, topic, node)
        .await
        .map_err(|failed| failed.after_change("the tombstone was set"))?;
    show(output, &answer, |found: Explained| found.summary + "\n")
}

async fn change(
    client: &ClusterClient,
    output: Output,
    path: &str,
    done: &str,
    topic: &str,
    channel: Option<&str>,
) -> Result<(), Failed> {
    let mut arguments = vec![("topic", topic)];
    arguments.extend(channel.map(|channel| ("channel", channel)));
    if path.ends_with("/pin") && (is_ephemeral(topic) || channel.is_some_and(is_ephemeral)) {
        let reason =
            "an #ephemeral name cannot be pinned, because it is removed with its last nsqd";
        return Err(Failed::new(FailureKind::Refused, reason));
    }
    // A token may allow the change but not this read.
    let pins: Option<PinnedNames> = if path.ends_with("/unpin") {
        client
            .read("/pinned", &[])
            .await
            .and_then(|pins| parse(&pins))
            .ok()
    } else {
        None
    };
    // A second delete could remove what an nsqd has registered since, and a second unpin would find nothing to do.
    if path.ends_with("/delete") || path.ends_with("/unpin") {
        client.post(path, &arguments).await?;
    } else {
        client.post_idempotent(path, &arguments).await?;
    }
    let name = match channel {
        None => format!("topic {topic}"),
        Some(channel) => format!("channel {channel} of {topic}"),
    };
    let mut text = format!("{done} {name}\n");
    if let Some(pins) = pins {
        if !pins.has_pin(topic, channel) {
            note(&format!("{name} was not pinned, so nothing has changed"));
            text.clear();
        }
        for line in pins.notes_on_unpin(topic, channel) {
            note(&line);
        }
    }
    print(
        output,
        &json!({ "topic": topic, "channel": channel }),
        &text,
    )
}
