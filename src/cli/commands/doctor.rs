//! Runs `raftlookupd doctor`: makes the requests that consumers and new nsqds would make, and reports the problems.
//!
//! This file queries the members, and `probe` visits the nsqds. `findings`, `queues` and `repairs` (PURE) evaluate the
//! results.

mod findings;
mod probe;
mod queues;
mod repairs;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::api::{ClusterHealth, ListedNsqd, PinnedName, PinnedNames, Producer};
use crate::cli::client::address::Address;
use crate::cli::client::credentials::{NsqdTlsArgs, TlsArgs};
use crate::cli::client::views::CombinedView;
use crate::cli::client::{ClientArgs, ClusterClient, combine_failures};
use crate::cli::fleet::Fleet;
use crate::cli::fleet::outcome::failure_lines;
use crate::cli::fleet::selection::is_stranded;
use crate::cli::names::parse_topic_or_channel;
use crate::cli::output::{OutputFormat, pluralize, print_note, print_result};
use crate::error::{CliError, FailureKind};
use crate::http_client::dial::resolve;
use crate::net::address::{is_loopback, join_host_port, split_host_port};
use crate::nsqd::client::{STEP_TIMEOUT, try_addresses};
use crate::text::escape::escape;
use findings::{
    ChannelsError, Finding, MemberReport, ProbeResult, Survey, SurveyedMember, SurveyedNsqd,
    diagnose,
};

/// The end of the command's help.
const HELP: &str = "\
Examples:
  raftlookupd doctor --endpoints=host1:4161,host2:4161,host3:4161
  raftlookupd doctor orders           check only the nsqds of this topic

Each finding comes with advice, and ends with one of these kinds:
  address-unknown    The name that an nsqd announces does not resolve on this machine.
  address-unusable   An nsqd announces a loopback or link-local address, which other machines cannot use.
  unreachable        An nsqd does not accept connections from this machine.
  another-nsqd       Another nsqd responds at the announced address.
  http-unreachable   An nsqd cannot be identified through its HTTP port.
  one-address        Several nsqds may announce the same address.
  one-member         An nsqd is connected to only one member, and not through a name that all announce.
  no-member          An nsqd is still listed, but connected to no reachable member.
  hidden             An nsqd is no longer listed, because all its members are down.
  tombstoned         Tombstones hide all nsqds of a topic.
  no-such-topic      The topic is unknown, or has no nsqd.
  declared-missing   A declared topic or channel was deleted.
  channel-gap        An nsqd has a topic, but lacks one of its declared channels.
  repair-fails       Members cannot reach an nsqd to repair its channels.
  topic-unlisted     An nsqd has a topic for which the registry does not list it.
  names-alike        Two names differ only in case.
  member-silent      An endpoint does not respond.
  members-unasked    Some members are missing from --endpoints.
  members-differ     The endpoints belong to different clusters, or their registries differ.
  lists-differ       The members were started with different values of --initial-cluster.
  cluster            A member reports a problem of its cluster.
  member-address     nsqds may be unable to fetch channels from the address that a member announces.
  security-differs   A member has other tokens, allow-lists or TLS settings.
  channels-refused   The members require a token for /channels, which nsqd cannot send.

These kinds are warnings:
  channel-unlisted   An nsqd has a channel that the registry does not list for it.
  no-consumer        A channel has messages, but no consumer.
  no-channel         A topic has messages, but no channel.
  paused             A topic or channel is paused.
  negative-depth     An nsqd has miscounted the messages of a queue after a crash.
  dead-lookupd       An nsqd still dials a lookupd that is no member, and does not respond or resolve.
  repairs-off        A lookupd lacks --repair-channels=on, although members have it.

Any client can register any address, so the doctor only connects to an nsqd's TCP port and lookupds, and reads
from its HTTP port. It sends no token, follows no redirects, reads at most 8 MiB, and skips link-local and
cloud metadata addresses. It checks 64 nsqds at a time, for at most one minute. Each nsqd logs the check as
\"failed to read protocol version - EOF\", which is harmless.

JSON fields: checked, warnings, and findings [{kind, about, problem, advice}].
Exit status: 0 nothing is wrong, 1 a problem was found or the token was refused, 3 no endpoint responds.
Warnings, including those about certificates and clocks, do not change it.";

/// Finds out why consumers cannot reach nsqds, or why nsqds cannot reach members
///
/// Run it on the machine of a consumer or an nsqd, with all members in --endpoints. It queries each endpoint, and then
/// connects to each listed nsqd, as a consumer would.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct DoctorCommand {
    /// Only check the nsqds of this topic
    #[arg(value_parser = parse_topic_or_channel)]
    topic: Option<String>,
    #[command(flatten)]
    client_args: ClientArgs,
    #[command(flatten)]
    nsqd_tls_args: NsqdTlsArgs,
}

/// Checks everything, and prints what was found.
pub(crate) async fn run(doctor: DoctorCommand) -> std::result::Result<(), CliError> {
    let client = doctor.client_args.client()?.with_timeout(RESPONSE_TIMEOUT);
    let fleet = Fleet::new(&client, &doctor.nsqd_tls_args)?;
    let topic = doctor.topic.as_deref();
    let mut survey = survey_cluster(&client, &doctor.client_args, topic).await?;
    let ((), mut on_nsqds) = tokio::join!(
        probe::probe_all(&fleet, &mut survey.nsqds),
        probe::survey_queues(&fleet, topic)
    );
    let mut findings = diagnose(&survey);
    let mut warnings = queues::check_lookupds(&survey.nsqds);
    findings.extend(repairs::check_unreachable(&survey));
    warnings.extend(repairs::check_settings(&survey));
    for queue in on_nsqds.queues() {
        queues::check_queue(
            &queue,
            repairs::has_repairs(&survey),
            &mut findings,
            &mut warnings,
        );
    }
    for (nsqd, gaps) in on_nsqds.unconfirmed_gaps() {
        findings.extend(queues::check_unconfirmed_gaps(nsqd, gaps));
    }
    // A failed probe is a finding already.
    for nsqd in &survey.nsqds {
        if nsqd
            .probe
            .as_ref()
            .is_some_and(|probe| *probe != ProbeResult::Identified)
        {
            on_nsqds.failures.remove(&nsqd.address());
        }
    }
    for line in failure_lines(&on_nsqds.failures) {
        print_note(&format!("cannot check the queues of {line}"));
    }
    report(doctor.client_args.output, &survey, &findings, &warnings)
}

fn report(
    output: OutputFormat,
    survey: &Survey,
    findings: &[Finding],
    warnings: &[Finding],
) -> Result<(), CliError> {
    let notices = BTreeSet::from_iter(survey.reports().flat_map(|report| &report.notices));
    let mut text: String = notices
        .iter()
        .map(|notice| format!("warning: {}\n", escape(notice)))
        .collect();
    text.extend(
        warnings
            .iter()
            .map(|warning| format!("warning: {}", warning.to_text())),
    );
    let sentences = Vec::from_iter(
        notices
            .into_iter()
            .cloned()
            .chain(warnings.iter().map(Finding::to_sentences)),
    );
    let checked = describe_checked(survey);
    let json_result = json!({ "checked": checked, "findings": findings, "warnings": sentences });
    text += &if findings.is_empty() {
        let other = if warnings.is_empty() { "" } else { " else" };
        format!("nothing{other} is wrong: {checked}\n")
    } else {
        findings.iter().map(Finding::to_text).collect()
    };
    print_result(output, &json_result, &text)?;
    if let Some(note) = repairs::note(survey) {
        print_note(&note);
    }
    if findings.is_empty() {
        for note in tombstone_notes(survey) {
            print_note(&escape(&note));
        }
        let unused = survey.unused_members().join(" or ");
        if !unused.is_empty() {
            print_note(&format!(
                "note: no nsqd is connected to {unused}; to use every member, run raftlookupd nsqds update"
            ));
        }
        return Ok(());
    }
    print_note(&format!("checked {checked}"));
    let count = match findings.len() {
        1 => "one finding".into(),
        count => format!("{count} findings"),
    };
    Err(CliError::other(count))
}

/// Names the nsqds that a tombstone hides. That is how a topic is drained, so it is not a finding while the topic has
/// other nsqds.
fn tombstone_notes(survey: &Survey) -> Vec<String> {
    let note = |nsqd: &SurveyedNsqd| {
        let tombstones = nsqd.tombstones.iter();
        let hidden = tombstones.filter(|(topic, is_hidden)| **is_hidden && survey.covers(topic));
        let topics = Vec::from_iter(hidden.map(|(topic, _)| topic.as_str())).join(", ");
        let address = nsqd.address();
        (!topics.is_empty())
            .then(|| format!("note: a tombstone hides {address} from new consumers of {topics}"))
    };
    survey.nsqds.iter().filter_map(note).collect()
}

fn describe_checked(survey: &Survey) -> String {
    let members = pluralize(survey.reports().count(), "member");
    let probed = survey.nsqds.iter().flat_map(|nsqd| &nsqd.probe).count();
    let nsqds = match survey.nsqds.len() {
        all if all == probed => pluralize(all, "nsqd"),
        all => format!("{probed} of {all} nsqds"),
    };
    format!("{members} and {nsqds}")
}

/// The same timeout as nsqd's for its request for channels.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Queries all endpoints.
async fn survey_cluster(
    client: &ClusterClient,
    client_args: &ClientArgs,
    topic: Option<&str>,
) -> Result<Survey, CliError> {
    let mut members = Vec::new();
    let mut responding = Vec::new();
    let mut failures = Vec::new();
    let mut statuses = Vec::new();
    for endpoint in &client_args.endpoints {
        statuses.push(client.status_of(endpoint).await);
    }
    for (endpoint, status) in client_args.endpoints.iter().zip(&statuses) {
        let report = match status {
            Ok(status) => {
                let view = CombinedView::new(status, statuses.iter().flatten());
                fetch_member_report(client, &client_args.tls_args, endpoint, &view, topic).await
            }
            Err(error) => Err(error.clone()),
        };
        match &report {
            Ok(_) => responding.extend(status.iter().map(|status| (endpoint, status))),
            Err(error) => failures.push(error.clone().context(endpoint)),
        }
        members.push(SurveyedMember {
            endpoint: endpoint.to_string(),
            report: report.map_err(|error| error.reason),
        });
    }
    // The registry of a member that is cut off is stale.
    responding.sort_by_key(|(_, status)| status.leader.is_none());
    let Some((endpoint, _)) = responding.first() else {
        return Err(survey_error(&failures));
    };
    let registry = fetch_registry(client, endpoint, topic).await;
    let (topics, mut nsqds) = registry.map_err(|error| survey_error(&[error.context(endpoint)]))?;
    let hidden = fetch_hidden(client, endpoint, topic).await;
    let hidden = hidden.unwrap_or_else(|error| {
        print_note(&format!(
            "{endpoint}: cannot check for hidden nsqds: {error}"
        ));
        BTreeMap::new()
    });
    let pinned = fetch_pinned(client, endpoint).await;
    for (endpoint, member) in responding {
        if let Err(reason) = record_connections(client, endpoint, &member.name, &mut nsqds).await {
            print_note(&format!(
                "{endpoint}: cannot check the connections of nsqds: {reason}"
            ));
        }
    }
    Ok(Survey {
        members,
        topic: topic.map(String::from),
        topics,
        nsqds,
        hidden,
        pinned,
    })
}

/// A survey that failed counts as unreachable, unless a member has responded and refused the token.
fn survey_error(failures: &[CliError]) -> CliError {
    let mut kinds = failures.iter().map(|failure| failure.kind);
    let denied = kinds.find(|kind| *kind == FailureKind::AccessDenied);
    let kind = denied.unwrap_or(FailureKind::Unreachable);
    CliError::new(kind, combine_failures(failures).reason)
}

async fn fetch_member_report(
    client: &ClusterClient,
    tls_args: &TlsArgs,
    endpoint: &Address,
    view: &CombinedView<'_>,
    topic: Option<&str>,
) -> Result<MemberReport, CliError> {
    let status = view.status;
    let health: ClusterHealth = client.health_of(endpoint).await?;
    let topic = topic.unwrap_or("doctor");
    let channels = match &status.http_address {
        Some(address) => fetch_channels_at(address, topic, &status.cluster_id).await,
        None => fetch_channels(endpoint, tls_args, topic, &status.cluster_id).await,
    };
    let http_address = status
        .http_address
        .clone()
        .unwrap_or_else(|| endpoint.host_port().into());
    Ok(MemberReport {
        name: status.name.clone(),
        cluster_id: status.cluster_id.clone(),
        initial_cluster: status.initial_cluster.clone(),
        member_count: status.members.len(),
        applied_index: status.applied_index,
        state_hash: status.state_hash.clone(),
        problems: health
            .typed_problems()
            .iter()
            .map(|problem| view.correct(problem))
            .collect(),
        warnings: health.warnings,
        notices: health.notices,
        http_address,
        repairs: status.repairs.clone(),
        channels_error: channels.err(),
    })
}

/// Requests the channels of a topic as an nsqd does: in plain HTTP, at the address that the member announces.
async fn fetch_channels_at(
    address: &str,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let (host, port) = split_host_port(address).map_err(String::from)?;
    let addresses = resolve(host, port.parse().unwrap_or_default(), STEP_TIMEOUT).await;
    let fetch = async |address: SocketAddr| {
        let address = Address::parse(&address.to_string())?;
        fetch_channels(&address, &TlsArgs::default(), topic, cluster_id).await
    };
    try_addresses(&addresses.map_err(|error| error.to_string())?, fetch).await
}

/// Requests the channels of a topic without a token, and checks that they come from this cluster.
async fn fetch_channels(
    address: &Address,
    tls_args: &TlsArgs,
    topic: &str,
    cluster_id: &str,
) -> Result<(), ChannelsError> {
    let client =
        ClusterClient::new(vec![address.clone()], tls_args, None)?.with_timeout(RESPONSE_TIMEOUT);
    client.channels_of(address, topic).await?;
    let status = client.status_of(address);
    match status.await {
        Ok(status) if status.cluster_id != cluster_id => {
            Err(format!("{} of another cluster responds there", status.name).into())
        }
        // The status may need a token.
        Ok(_) | Err(_) => Ok(()),
    }
}

impl From<CliError> for ChannelsError {
    fn from(error: CliError) -> Self {
        match error.kind {
            FailureKind::AccessDenied => ChannelsError::Denied,
            _ => ChannelsError::Unreachable(error.reason),
        }
    }
}

impl From<String> for ChannelsError {
    fn from(reason: String) -> Self {
        ChannelsError::Unreachable(reason)
    }
}

/// Returns all topics, and the listed nsqds: those of one topic, or all.
async fn fetch_registry(
    client: &ClusterClient,
    endpoint: &Address,
    topic: Option<&str>,
) -> Result<(Vec<String>, Vec<SurveyedNsqd>), CliError> {
    let topics = client.topics_of(endpoint).await?;
    let nodes = client.nodes_of(endpoint).await?;
    let of_topic =
        |node: &ListedNsqd| topic.is_none_or(|topic| node.topics.iter().any(|name| name == topic));
    let nsqds = nodes
        .producers
        .into_iter()
        .filter(of_topic)
        .map(|node| SurveyedNsqd {
            tcp_port: port_or_zero(node.producer.tcp_port),
            host: node.producer.broadcast_address.clone(),
            producer: node.producer,
            tombstones: node.topics.into_iter().zip(node.tombstones).collect(),
            ..SurveyedNsqd::default()
        });
    Ok((topics.topics, nsqds.collect()))
}

/// Returns the nsqds that are hidden because their members are down, each with these members: those of one topic, or
/// all.
async fn fetch_hidden(
    client: &ClusterClient,
    endpoint: &Address,
    topic: Option<&str>,
) -> Result<BTreeMap<String, Vec<String>>, CliError> {
    let all = client.all_nsqds_of(endpoint).await?;
    let stranded = all.nsqds.into_iter().filter(is_stranded);
    let mut hidden: BTreeMap<_, _> = stranded
        .map(|nsqd| (nsqd.producer.address(), nsqd.absent_members))
        .collect();
    if let Some(topic) = topic.filter(|_| !hidden.is_empty()) {
        // Only an explanation has the topics of hidden nsqds.
        let producers = match client.explanation_of(endpoint, topic).await {
            Ok(explained) => explained.producers,
            Err(error) if error.kind == FailureKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        let of_topic: BTreeSet<String> = producers
            .iter()
            .map(|nsqd| join_host_port(&nsqd.broadcast_address, nsqd.tcp_port))
            .collect();
        hidden.retain(|address, _| of_topic.contains(address));
    }
    Ok(hidden)
}

/// Returns the declared and pinned names. The other checks are useful without them.
async fn fetch_pinned(client: &ClusterClient, endpoint: &Address) -> Vec<PinnedName> {
    match client.pins_of(endpoint).await {
        Ok(PinnedNames { pinned }) => pinned,
        Err(error) => {
            print_note(&format!("{endpoint}: cannot check declared names: {error}"));
            Vec::new()
        }
    }
}

fn producer_key(producer: &Producer) -> (String, u16) {
    let port = port_or_zero(producer.tcp_port);
    (producer.broadcast_address.clone(), port)
}

/// An nsqd can announce any number. Nothing listens on port 0.
fn port_or_zero(announced: i64) -> u16 {
    announced.try_into().unwrap_or_default()
}

/// Records where the nsqds are connected. Each member knows only its own connections, and members of version 0.1.0 do
/// not list them.
async fn record_connections(
    client: &ClusterClient,
    endpoint: &Address,
    member: &str,
    nsqds: &mut [SurveyedNsqd],
) -> Result<(), CliError> {
    let listed = client.listed_nsqds_of(endpoint).await?;
    let mut listed: BTreeMap<_, _> = listed
        .nsqds
        .into_iter()
        .map(|entry| (producer_key(&entry.producer), entry))
        .collect();
    for nsqd in nsqds {
        let Some(listed) = listed.remove(&(nsqd.host.clone(), nsqd.tcp_port)) else {
            continue;
        };
        let members = nsqd.members.get_or_insert_default();
        members.extend(listed.members);
        // Without a quorum, the registry does not have new connections.
        members.extend(listed.connections.first().map(|_| member.to_string()));
        let mut origins = listed.connections.iter().flat_map(|origin| origin.parse());
        if origins.any(|origin: SocketAddr| !is_loopback(origin.ip())) {
            nsqd.remote_members.insert(member.into());
        }
        match &listed.connections[..] {
            [entry] => nsqd
                .origins
                .extend(entry.rsplit_once(':').map(|(host, _)| host.into())),
            // With their ports: nsqds behind one NAT come from the same host.
            _ => nsqd.origins.extend(listed.connections),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey(topic: Option<&str>) -> Survey {
        let nsqd = SurveyedNsqd {
            host: "h1".into(),
            tcp_port: 4150,
            tombstones: [("mails".into(), false), ("orders".into(), true)].into(),
            ..SurveyedNsqd::default()
        };
        Survey {
            topic: topic.map(String::from),
            nsqds: vec![nsqd],
            ..Survey::default()
        }
    }

    #[test]
    fn an_nsqd_that_is_hidden_for_a_checked_topic_is_noted() {
        let note = ["note: a tombstone hides h1:4150 from new consumers of orders"];
        assert_eq!(tombstone_notes(&survey(None)), note);
        assert_eq!(tombstone_notes(&survey(Some("orders"))), note);
        assert_eq!(tombstone_notes(&survey(Some("mails"))), [""; 0]);
    }
}
