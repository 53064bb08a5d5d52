//! Runs `raftlookupd check-config`: reports what the start of a member would refuse or warn of.
//!
//! A member ignores settings that it does not understand, as nsqlookupd does. They fail the check, because a misspelt
//! key can leave a cluster unprotected.

use std::ffi::OsString;
use std::fmt::Debug;

use clap::Args;
use tracing::field::Field;
use tracing::instrument::WithSubscriber;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use crate::cli::output::{format_table, join_or, print_note, print_text};
use crate::config::{self, Config, Invocation, Warning};
use crate::error::{CliError, FailureKind};
use crate::nsqd::visits::repair::warnings::REPAIRS_OFF_NOTICE;
use crate::server::preflight;
use crate::text::escape::escape;
use crate::text::user_file;

/// Checks a member's configuration without starting the member
#[derive(Debug, Args)]
#[command(
    override_usage = "raftlookupd check-config [--config=FILE] [MEMBER FLAGS]",
    after_help = "\
Takes the same flags, variables and file as a member: see raftlookupd --help. It opens neither
the data path nor a port, so you can run it beside a running member. Run it as the member's user.

Exit status: 0 if the configuration is valid, even with warnings; 1 for an unknown key, an
unknown variable or a stray argument; otherwise the status with which a start would fail.

Example:
  raftlookupd check-config --config=/etc/raftlookupd.toml"
)]
pub(crate) struct CheckConfigCommand {
    /// These follow Go's rules, so clap does not parse them.
    #[arg(skip)]
    pub(crate) member_args: Vec<OsString>,
}

/// Prints the warnings, and a summary if the configuration is valid.
pub(crate) async fn run(command: CheckConfigCommand) -> Result<(), CliError> {
    let mut problems = Vec::new();
    let (kind, concession) = match check(command.member_args, &mut problems).await {
        Ok(text) if problems.is_empty() => return print_text(&text),
        Ok(_) => (
            FailureKind::Other,
            "a member would ignore these mistakes, but ",
        ),
        Err(error) => {
            problems.push(error.reason);
            (error.kind, "")
        }
    };
    let mut lines: Vec<_> = problems.iter().map(|line| escape(line)).collect();
    lines.push(format!("{concession}the configuration is not valid").into());
    Err(CliError::new(kind, lines.join("\n")))
}

/// Returns the text to print if there are no `mistakes`, or the error that would end a start.
async fn check(args: Vec<OsString>, mistakes: &mut Vec<String>) -> Result<String, CliError> {
    let hostname = gethostname::gethostname();
    let hostname = hostname.to_string_lossy();
    let mut warnings = Vec::new();
    let invocation = config::load_with_warnings(
        args,
        std::env::vars_os(),
        &hostname,
        user_file::read,
        &mut warnings,
    );
    for warning in warnings {
        match warning {
            Warning::Mistake(text) => mistakes.push(text),
            Warning::Notice(text) => print_warning(&text),
        }
    }
    let Invocation::Member { config, .. } = invocation? else {
        let reason = "with --version, no member would start: remove that flag";
        return Err(CliError::new(FailureKind::Usage, reason));
    };
    let printer = tracing_subscriber::registry().with(WarningPrinter);
    preflight::check(&config).with_subscriber(printer).await?;
    if !config.repair_channels {
        print_warning(REPAIRS_OFF_NOTICE);
    }
    Ok(format!("{}the configuration is valid\n", summary(&config)))
}

fn summary(config: &Config) -> String {
    let members = config.initial_cluster.iter().flatten();
    let members: Vec<_> = members
        .map(|(name, address)| format!("{name}={address}"))
        .collect();
    let replication = if members.len() > 1 {
        format!("replicated among {} members", members.len())
    } else {
        "a single member, not replicated, unless its data path belongs to a cluster".into()
    };
    let members = join_or(&members, ",", "none");
    let no_file = "no file was read; name one with --config";
    let switch = |is_on| if is_on { "on" } else { "off" };
    let rows = [
        ["file", config.file().unwrap_or(no_file)],
        ["name", config.name()],
        ["initial cluster", &members],
        ["replication", &replication],
        [
            "cluster secret",
            switch(config.cluster_secret_file.is_some()),
        ],
        ["peer TLS", switch(config.peer_tls_files().is_some())],
        ["HTTPS", switch(config.https_address().is_some())],
        ["tokens", switch(config.auth_file.is_some())],
        ["backups", switch(config.backup_schedule().is_some())],
    ];
    format_table(&rows.map(|row| row.map(String::from)))
}

fn print_warning(text: &str) {
    print_note(&format!("warning: {}", escape(text)));
}

/// Prints the warnings that the code of the start logs, whatever the configured log level and format.
struct WarningPrinter;

impl<S: Subscriber> Layer<S> for WarningPrinter {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if *event.metadata().level() <= Level::WARN {
            let mut parts = Vec::new();
            event.record(&mut |_: &Field, value: &dyn Debug| parts.push(format!("{value:?}")));
            print_warning(&parts.join(": "));
        }
    }
}
