//! Runs the commands that show and change what the registry holds: `raftlookupd lookup`, `watch`,
//! `explain`, `topic create` and others.
//!
//! As with `raftlookupd cluster`, all requests go to the HTTP interface of the first endpoint that responds, and the
//! exit status says what happened.
//!
//! - `show` formats results as text. PURE.
//! - `change` creates, deletes, pins and unpins names.
//! - `events` prints and follows the history.
//! - `watch` follows the changes of a topic.

mod change;
mod events;
mod show;
mod watch;

use std::ffi::OsString;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand};

use crate::api::{Channels, Explained, Lookup, Nodes, Topics};
use crate::cli::client::address::{Address, parse_nsqd_address};
use crate::cli::client::{ClientArgs, ClusterClient, WithJson};
use crate::cli::declaration::format_declaration;
use crate::cli::fleet::hints::warn_of_missing;
use crate::cli::inventory::fetch::durable_names;
use crate::cli::names::parse_topic_or_channel;
use crate::cli::output::{OutputFormat, print_note, print_result, print_text};
use crate::error::{CliError, FailureKind};
use crate::text::durations::{format_duration, parse_duration_with_days};
use change::{Change, ChangeArgs, DeleteArgs, Verb};
use show::format_names;
use watch::watch;

/// A command about the registry, with its flags.
#[derive(Debug)]
pub(crate) struct RegistryCommand {
    pub(crate) client_args: ClientArgs,
    subcommand: RegistrySubcommand,
}

/// Each [`RegistrySubcommand`] is a top-level command with the flags of [`ClientArgs`]. clap's derive macros cannot add
/// flags to all variants at once.
impl Subcommand for RegistryCommand {
    fn augment_subcommands(program: Command) -> Command {
        let client_args = ClientArgs::augment_args(Command::new("target"));
        let subcommands = RegistrySubcommand::augment_subcommands(Command::new("verbs"));
        let with_client_args =
            |subcommand: &Command| subcommand.clone().args(client_args.get_arguments());
        program.subcommands(subcommands.get_subcommands().map(with_client_args))
    }

    fn augment_subcommands_for_update(program: Command) -> Command {
        Self::augment_subcommands(program)
    }

    fn has_subcommand(name: &str) -> bool {
        RegistrySubcommand::has_subcommand(name)
    }
}

impl FromArgMatches for RegistryCommand {
    fn from_arg_matches(program: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = program.subcommand().map_or(program, |(_, flags)| flags);
        Ok(RegistryCommand {
            subcommand: RegistrySubcommand::from_arg_matches(program)?,
            client_args: ClientArgs::from_arg_matches(flags)?,
        })
    }

    fn update_from_arg_matches(&mut self, program: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(program).map(|command| *self = command)
    }
}

/// The commands about the registry.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum RegistrySubcommand {
    /// Shows the nsqds and channels of a topic, as consumers see them
    #[command(after_help = "\
Example:
  raftlookupd lookup orders")]
    Lookup {
        /// The topic
        #[arg(value_parser = parse_topic_or_channel)]
        topic: String,
    },
    /// Prints the nsqds and channels of a topic, then each change, until interrupted
    ///
    /// With --output=json, each line is a complete lookup response.
    #[command(after_help = "\
Example:
  raftlookupd watch orders --endpoints=host1:4161,host2:4161")]
    Watch {
        /// The topic
        #[arg(value_parser = parse_topic_or_channel)]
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
        #[arg(value_parser = parse_topic_or_channel)]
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
        #[arg(value_parser = parse_topic_or_channel)]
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
    Events(EventsArgs),
    /// Hides an nsqd from lookups of a topic for --tombstone-lifetime
    #[command(after_help = "\
Example:
  raftlookupd tombstone orders nsqd1:4151")]
    Tombstone {
        /// The topic
        #[arg(value_parser = parse_topic_or_channel)]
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
        #[arg(long, value_name = "DURATION", value_parser = parse_duration_with_days)]
        dry_run: Option<Duration>,
    },
    /// Creates, deletes or pins a topic
    #[command(subcommand, after_help = change::JSON_HELP)]
    Topic(TopicSubcommand),
    /// Creates, deletes or pins a channel
    #[command(subcommand, after_help = change::JSON_HELP)]
    Channel(ChannelSubcommand),
}

/// Rewrites `--output=declared` as `--declared`, because only `topics` has this output format.
pub(crate) fn rewrite_output_declared(args: Vec<OsString>) -> Vec<OsString> {
    let mut rewritten: Vec<OsString> = Vec::new();
    for arg in args {
        let is_value = arg == "declared" && rewritten.pop_if(|last| last == "--output").is_some();
        if is_value || arg == "--output=declared" {
            rewritten.push("--declared".into());
        } else {
            rewritten.push(arg);
        }
    }
    rewritten
}

/// Which events to show.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct EventsArgs {
    /// Only events about this topic and its channels
    #[arg(long, value_parser = parse_topic_or_channel)]
    pub(crate) topic: Option<String>,
    /// Only events about this nsqd: its broadcast address, and its TCP or HTTP port
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_nsqd_address)]
    pub(crate) producer: Option<String>,
    /// Only events newer than this duration, such as 24h, or after the event with this id
    #[arg(long, value_name = "DURATION|ID")]
    pub(crate) since: Option<String>,
    /// Number of events to show, up to 1000
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) limit: u16,
    /// Keep printing new events until interrupted
    #[arg(long)]
    pub(crate) follow: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct TopicArgs {
    /// The topic
    #[arg(value_parser = parse_topic_or_channel)]
    pub(crate) topic: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct ChannelArgs {
    #[command(flatten)]
    pub(crate) topic_args: TopicArgs,
    /// The channel
    #[arg(value_parser = parse_topic_or_channel)]
    pub(crate) channel: String,
}

/// The subcommands of `raftlookupd topic`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum TopicSubcommand {
    /// Creates a topic that no nsqd has registered yet
    #[command(after_help = "\
Example:
  raftlookupd topic create orders")]
    Create(TopicArgs),
    /// Deletes a topic from the registry, with all its channels
    ///
    /// Without --on-nsqds, nsqds keep the topic, and register it again only when they reconnect, so the command refuses
    /// with exit status 6 if the topic is declared and an nsqd has it. With that flag, the command first asks all nsqds,
    /// and refuses if the topic has messages or consumers, or if one of its nsqds cannot be asked.
    #[command(after_help = "\
Example:
  raftlookupd topic delete orders --on-nsqds")]
    Delete {
        #[command(flatten)]
        name: TopicArgs,
        #[command(flatten)]
        args: DeleteArgs,
    },
    /// Keeps a topic and its channels even if no nsqd has them
    #[command(after_help = "\
Example:
  raftlookupd topic pin orders")]
    Pin(TopicArgs),
    /// Unpins a topic, so that it can expire if the members have a --registration-retention
    #[command(after_help = "\
Example:
  raftlookupd topic unpin orders")]
    Unpin(TopicArgs),
}

/// The subcommands of `raftlookupd channel`.
#[derive(Debug, Clone, PartialEq, Eq, Subcommand)]
pub(crate) enum ChannelSubcommand {
    /// Creates a channel, and its topic
    ///
    /// An nsqd that receives the topic's first message creates the channel, so no message is lost before a consumer
    /// connects. An nsqd that already has the topic gets the channel only with --on-nsqds.
    #[command(after_help = "\
Example:
  raftlookupd channel create orders billing --on-nsqds")]
    Create {
        #[command(flatten)]
        name: ChannelArgs,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Deletes a channel from the registry
    ///
    /// Without --on-nsqds, nsqds keep the channel, and register it again only when they reconnect, so the command refuses
    /// with exit status 6 if the channel is declared and an nsqd has it. With that flag, the command first asks all nsqds,
    /// and refuses if the channel has messages or consumers.
    #[command(after_help = "\
Example:
  raftlookupd channel delete orders billing --on-nsqds")]
    Delete {
        #[command(flatten)]
        name: ChannelArgs,
        #[command(flatten)]
        args: DeleteArgs,
    },
    /// Keeps a channel even if no nsqd has it
    #[command(after_help = "\
Example:
  raftlookupd channel pin orders billing")]
    Pin(ChannelArgs),
    /// Unpins a channel, so that it can expire if the members have a --registration-retention
    #[command(after_help = "\
Example:
  raftlookupd channel unpin orders billing")]
    Unpin(ChannelArgs),
}

/// Runs a command. Results go to standard output, and warnings about stale results to standard error.
pub(crate) async fn run(command: RegistryCommand) -> Result<(), CliError> {
    let client = command.client_args.client()?;
    let output = command.client_args.output;
    match command.subcommand {
        RegistrySubcommand::Lookup { topic } => {
            let response = client.lookup(&topic).await?;
            print_response(output, response, |body: Lookup| body.into_text(&topic))
        }
        RegistrySubcommand::Watch { topic } => watch(&client, output, &topic).await,
        RegistrySubcommand::Topics {
            declared: true,
            from,
        } => {
            let topics = durable_names(&command.client_args, &from).await?;
            print_text(&format_declaration(&topics))
        }
        RegistrySubcommand::Topics { .. } => {
            let response = client.topics().await?;
            print_response(output, response, |body: Topics| format_names(&body.topics))
        }
        RegistrySubcommand::Channels { topic } => {
            let response = client.channels(&topic).await?;
            print_response(output, response, |body: Channels| {
                format_names(&body.channels)
            })
        }
        RegistrySubcommand::Nodes => {
            let response = client.nodes().await?;
            print_response(output, response, Nodes::<String>::into_text)
        }
        RegistrySubcommand::Explain {
            topic,
            producer: None,
        } => {
            let response = client.explain(&topic, None).await?;
            if response.body.producers.is_empty() {
                print_note(
                    "note: raftlookupd doctor finds an nsqd that has kept the topic through a deletion",
                );
            }
            print_response(output, response, Explained::into_topic_text)
        }
        RegistrySubcommand::Explain {
            topic,
            producer: Some(producer),
        } => {
            let response = client.explain(&topic, Some(&producer)).await?;
            let all = client.explanations(&topic, &producer).await;
            let text = |body: Explained| body.producer_text(&all);
            print_response(output, response, text)
        }
        RegistrySubcommand::Events(args) => events::run(&client, output, &args).await,
        RegistrySubcommand::Idle { dry_run } => idle(&client, output, dry_run).await,
        RegistrySubcommand::Tombstone { topic, node } => {
            tombstone(&client, output, &topic, &node).await
        }
        RegistrySubcommand::Topic(subcommand) => {
            subcommand.into_change().run(&client, output).await
        }
        RegistrySubcommand::Channel(subcommand) => {
            subcommand.into_change().run(&client, output).await
        }
    }
}

impl TopicSubcommand {
    fn into_change(self) -> Change {
        let change = |verb, name: TopicArgs| Change::new(verb, name.topic, None);
        match self {
            TopicSubcommand::Create(name) => change(Verb::Create, name),
            TopicSubcommand::Delete { name, args } => {
                change(Verb::Delete, name).with_delete_args(args)
            }
            TopicSubcommand::Pin(name) => change(Verb::Pin, name),
            TopicSubcommand::Unpin(name) => change(Verb::Unpin, name),
        }
    }
}

impl ChannelSubcommand {
    fn into_change(self) -> Change {
        let change =
            |verb, name: ChannelArgs| Change::new(verb, name.topic_args.topic, Some(name.channel));
        match self {
            ChannelSubcommand::Create { name, args } => change(Verb::Create, name).with_args(args),
            ChannelSubcommand::Delete { name, args } => {
                change(Verb::Delete, name).with_delete_args(args)
            }
            ChannelSubcommand::Pin(name) => change(Verb::Pin, name),
            ChannelSubcommand::Unpin(name) => change(Verb::Unpin, name),
        }
    }
}

fn print_response<T>(
    output: OutputFormat,
    response: WithJson<T>,
    text: impl FnOnce(T) -> String,
) -> Result<(), CliError> {
    print_result(output, &response.json, &text(response.body))
}

async fn idle(
    client: &ClusterClient,
    output: OutputFormat,
    dry_run: Option<Duration>,
) -> Result<(), CliError> {
    let dry_run = dry_run.map(format_duration);
    let WithJson {
        body: mut names,
        json,
    } = client.idle(dry_run.as_deref()).await?;
    print_result(output, &json, &names.to_text())?;
    // A truncated list could hide a missing channel.
    if names.more && dry_run.is_none() {
        match client.pins().await {
            Ok(pinned) => names.pinned = pinned,
            Err(error) => print_note(&format!("cannot check all declared names: {error}")),
        }
    }
    warn_of_missing(&names.pinned);
    Ok(())
}

/// nsqlookupd accepts any node, and reports no error if the tombstone hides nothing. Here the node is looked up first,
/// so that either of its ports is accepted and a misspelt address is an error.
async fn tombstone(
    client: &ClusterClient,
    output: OutputFormat,
    topic: &str,
    node: &str,
) -> Result<(), CliError> {
    let explained = client.explain(topic, Some(node)).await?.body;
    let registered = explained.producers.first().filter(|it| it.is_registered());
    let found = registered.and_then(|nsqd| Some((&nsqd.broadcast_address, nsqd.http_port?)));
    let Some((address, port)) = found else {
        return Err(CliError::new(FailureKind::NotFound, explained.summary));
    };
    client.tombstone(topic, address, port).await?;
    let response = client
        .explain(topic, Some(node))
        .await
        .map_err(|error| error.after_change("the tombstone was set"))?;
    print_response(output, response, |found: Explained| found.summary + "\n")
}
