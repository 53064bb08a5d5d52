//! Tests the metrics of running members, and the alerts and dashboards that use them.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use raftlookupd_raft::health::Alarm;
use raftlookupd_test_kit::skip::skip;
use serde_json::json;

use crate::support::certificates::CertificateAuthority;
use crate::support::cluster::Cluster;
use crate::support::member::Member;
use crate::support::nsqd::{nsqd_http_address, tombstone_target};
use crate::support::{assert_contains, wait_until};

/// Returns the metrics that a text mentions.
fn mentioned_metrics(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| word.starts_with("nsqlookup_") || word.starts_with("process_");
    words.filter(is_metric).map(Into::into).collect()
}

/// The metrics that a member exposes.
fn exposed_metrics(member: &Member) -> BTreeSet<String> {
    let text = member.get("/metrics").unwrap().body;
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let names = samples.filter_map(|line| line.split(['{', ' ']).next());
    names.map(Into::into).collect()
}

/// Describes each metric that has a sample in a scrape, in the form of `released-metrics.txt`.
fn describe_metrics(scrape: &str) -> BTreeSet<String> {
    let mut described = BTreeSet::new();
    let mut name_and_type = "";
    for line in scrape.lines().filter(|line| !line.starts_with("# HELP ")) {
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            name_and_type = rest;
            continue;
        }
        // The values of the labels are between the quotes.
        let mut labels: Vec<_> = line
            .split('"')
            .step_by(2)
            .filter_map(|part| part.strip_suffix('=')?.rsplit(['{', ',']).next())
            .filter(|label| *label != "le")
            .collect();
        labels.sort_unstable();
        described.insert(
            format!("{name_and_type} {}", labels.join(","))
                .trim_end()
                .into(),
        );
    }
    described
}

fn deploy_path(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("deploy")
        .join(file)
}

/// Runs promtool with this input, and asserts that it succeeds; `None` if it is not installed.
fn promtool(arguments: &[&str], input: &str) -> Option<Output> {
    let mut command = Command::new("promtool");
    command.args(arguments).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let Ok(mut tool) = command.spawn() else {
        skip("install promtool, which is part of Prometheus");
        return None;
    };
    let stdin = tool.stdin.as_mut().unwrap();
    stdin.write_all(input.as_bytes()).unwrap();
    let output = tool.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Some(output)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn alerts_and_dashboards_use_metrics_that_exist() {
    let dir = tempfile::tempdir().unwrap();
    let issued = CertificateAuthority::new(dir.path(), "ca").issue("members");
    let cluster = Cluster::start(3, &issued.client_tls_flags().each_ref().map(String::as_str));
    cluster.members[0].register_nsqd("h1", "orders", "billing");
    let mut exposed = BTreeSet::new();
    for member in &cluster.members {
        member.get("/lookup?topic=orders").unwrap();
        // The first request for metrics is only counted after its response.
        exposed_metrics(member);
        wait_until("heartbeats and keep-alives are timed", || {
            exposed_metrics(member).contains("nsqlookup_peer_round_trip_seconds_bucket")
        });
        exposed.append(&mut exposed_metrics(member));
        let text = member.get("/metrics").unwrap().body;
        if let Some(checked) = promtool(&["check", "metrics"], &text) {
            assert_eq!(String::from_utf8_lossy(&checked.stderr), "");
        }
    }
    for file in [
        "prometheus/alerts.yml",
        "prometheus/alerts_test.yml",
        "grafana/cluster.json",
        "grafana/registry.json",
    ] {
        let text = std::fs::read_to_string(deploy_path(file)).unwrap();
        let mentioned = mentioned_metrics(&text);
        assert!(mentioned.len() > 5, "{file}: {mentioned:?}");
        let unknown: Vec<_> = mentioned.difference(&exposed).collect();
        assert!(unknown.is_empty(), "{file} names {unknown:?}");
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
fn the_released_metrics_keep_their_names_types_and_labels() {
    let lines = include_str!("../../fixtures/released-metrics.txt").lines();
    let released = BTreeSet::from_iter(
        lines
            .filter(|line| !line.starts_with('#'))
            .map(String::from),
    );
    let dir = tempfile::tempdir().unwrap();
    let issued = CertificateAuthority::new(dir.path(), "ca").issue("members");
    let cluster = Cluster::start(2, &issued.client_tls_flags().each_ref().map(String::as_str));
    let _nsqd = cluster.members[0].register_nsqd("h1", "orders", "billing");
    // Some metrics appear only at the leader, or after the first measurement.
    let mut exposed = BTreeSet::new();
    for metric in &released {
        wait_until(&format!("a member exposes {metric}"), || {
            if !exposed.contains(metric) {
                let scrapes = cluster
                    .members
                    .iter()
                    .map(|member| member.get_with_retry("/metrics"));
                exposed.extend(scrapes.flat_map(|scrape| describe_metrics(&scrape.body)));
            }
            exposed.contains(metric)
        });
    }
    let new = &exposed - &released;
    assert!(new.is_empty(), "add to released-metrics.txt: {new:#?}");
}

/// Prometheus finds no increase in the first sample of a series.
#[test]
fn the_counters_of_an_outage_exist_before_it() {
    let counters = |member: &Member| -> BTreeSet<String> {
        let text = member.get("/metrics").unwrap().body;
        let samples = text.lines().filter(|line| !line.starts_with('#'));
        let series = samples.filter_map(|line| Some(line.rsplit_once(' ')?.0));
        series
            .filter(|name| name.contains("_total"))
            .map(Into::into)
            .collect()
    };
    let mut cluster = Cluster::start(2, &[]);
    let before = counters(&cluster.members[0]);
    cluster.members[1].kill();
    let member = &cluster.members[0];
    wait_until("a write is refused", || {
        member
            .post("/topic/create?topic=orders")
            .is_some_and(|response| response.status == 503)
    });
    member.get("/topics").unwrap();
    member.get("/cluster/health").unwrap();
    assert_eq!(&counters(member) - &before, BTreeSet::new());
}

/// Service discovery finds the exporters that run next to nsqds, without a static list.
#[test]
fn prometheus_finds_the_nsqds() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let _nsqd = member.register_nsqd("h1", "orders", "billing");
    let listed = member.get("/prometheus/targets").unwrap().json();
    assert_eq!(listed[0]["targets"][0], nsqd_http_address("h1"), "{listed}");
    let config = format!(
        "scrape_configs:\n\
         - job_name: nsqd\n  \
           http_sd_configs:\n  \
           - url: http://127.0.0.1:{}/prometheus/targets?port=9117\n  \
           relabel_configs:\n  \
           - source_labels: [__meta_nsqd_hostname]\n    \
             target_label: nsqd\n",
        member.http_port
    );
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), config).unwrap();
    let file = file.path().to_str().unwrap();
    let check = ["check", "service-discovery", "--timeout=3s", file, "nsqd"];
    if let Some(found) = promtool(&check, "") {
        let text = String::from_utf8_lossy(&found.stdout);
        let found: serde_json::Value = serde_json::from_str(&text).expect(&text);
        assert_eq!(found[0]["labels"]["instance"], "h1:9117", "{text}");
        assert_eq!(found[0]["labels"]["nsqd"], "h1", "{text}");
    }
}

#[test]
fn each_alert_fires_when_it_should() {
    let mut tests = String::new();
    for file in [
        "alerts_test.yml",
        "alerts_long_test.yml",
        "alerts_shared_test.yml",
    ] {
        let path = deploy_path(&format!("prometheus/{file}"));
        promtool(&["test", "rules", path.to_str().unwrap()], "");
        tests += &std::fs::read_to_string(path).unwrap();
    }
    let alerts = std::fs::read_to_string(deploy_path("prometheus/alerts.yml")).unwrap();
    let guide = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/monitoring.md");
    let guide = std::fs::read_to_string(guide).unwrap();
    let names: Vec<&str> = alerts
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    assert!(names.len() > 10, "{names:?}");
    for name in names {
        // The tests with several clusters name each alert in this form.
        assert_contains(&tests, &format!("alertname=\"{name}\""));
        assert_contains(&tests, &format!("alertname: {name}\n"));
        assert_contains(&guide, &format!("`{name}`"));
    }
}

/// The manifests use one job name in every namespace, so a query without the namespace would mix two clusters.
#[test]
fn dashboards_show_one_cluster_at_a_time() {
    for file in ["grafana/cluster.json", "grafana/registry.json"] {
        let text = std::fs::read_to_string(deploy_path(file)).unwrap();
        let dashboard: serde_json::Value = serde_json::from_str(&text).unwrap();
        let variables = dashboard["templating"]["list"].as_array().unwrap();
        let names = Vec::from_iter(variables.iter().map(|variable| &variable["name"]));
        assert_eq!(names, ["datasource", "job", "namespace"], "{file}");
        let queries = Vec::from_iter(text.lines().filter(|line| line.contains(r#""expr":"#)));
        assert!(queries.len() > 10, "{file}");
        for query in queries {
            let metrics = ["nsqlookup_", "process_", "(up"].map(|name| query.matches(name).count());
            let selectors = query.matches(r#"{job=\"$job\",namespace=\"$namespace\""#);
            assert_eq!(selectors.count(), metrics.iter().sum::<usize>(), "{query}");
        }
    }
}

/// Each alarm makes the cluster unhealthy, so an operator who only watches Prometheus must learn of it.
#[test]
fn each_alarm_fires_exactly_one_alert() {
    let tests = Alarm::KINDS.map(|kind| {
        let alarm = format!(r#"nsqlookup_alarm{{job="raftlookupd",instance="a",type="{kind}"}}"#);
        json!({
            "name": kind,
            "interval": "1m",
            "input_series": [{ "series": alarm, "values": "1x15" }],
            "promql_expr_test": [{
                "expr": r#"count by (instance) (ALERTS{alertstate="firing",instance="a"})"#,
                "eval_time": "15m",
                "exp_samples": [{ "labels": r#"{instance="a"}"#, "value": 1 }],
            }],
        })
    });
    let rules = deploy_path("prometheus/alerts.yml");
    let file = tempfile::NamedTempFile::new().unwrap();
    let content = json!({ "rule_files": [rules], "tests": tests });
    std::fs::write(file.path(), content.to_string()).unwrap();
    promtool(&["test", "rules", file.path().to_str().unwrap()], "");
}

#[test]
fn members_compare_their_registries() {
    let cluster = Cluster::start(3, &[]);
    cluster.members[0].register_nsqd("h1", "orders", "billing");
    for member in &cluster.members {
        let name = "nsqlookup_state_comparisons_total";
        let compared = |result: &str| member.metric(&format!("{name}{{result=\"{result}\"}}"));
        wait_until("both others were compared", || compared("same") >= 2);
        assert_eq!(compared("different"), 0);
    }
}

#[test]
fn nsqds_are_counted_by_state() {
    let cluster = Cluster::start(1, &[]);
    let member = &cluster.members[0];
    let _h1 = member.register_nsqd("h1", "orders", "billing");
    let counted = |state: &str| {
        let name = format!("nsqlookup_producers{{state=\"{state}\"}}");
        member.get("/metrics").unwrap().metric(&name) == Some(1)
    };
    wait_until("it is listed", || counted("listed"));
    member.post_ok(&tombstone_target("orders", "h1"));
    wait_until("it is tombstoned", || counted("tombstoned"));
    assert!(!counted("listed"));
}

#[test]
fn deleted_names_are_counted_only_if_they_are_declared() {
    let member = Member::start_single(&[]);
    for (target, missing) in [
        ("/declare?set=shop&topic=orders&channel=billing", 0),
        ("/declare?set=shop&topic=orders&channel=mail", 0),
        ("/topic/pin?topic=orders", 0),
        ("/topic/delete?topic=orders", 2),
        ("/channel/create?topic=orders&channel=mail", 1),
        ("/withdraw?set=shop&topic=orders&channel=billing", 0),
    ] {
        member.post_with_retry(target);
        wait_until(&format!("{missing} are missing after {target}"), || {
            member.metric("nsqlookup_declarations_missing") == missing
        });
    }
}
