//! Renders the Helm chart, and compares the result with `chart.txt`. Needs `helm`. Also renders overlays of the kustomize
//! manifests, which needs `kubectl`.
//!
//! `chart.txt` begins with what the defaults and a cluster secret give. After that, each section has flags of
//! `helm template`, and the lines that they remove and add.

use std::process::{Command, Output};

use crate::{read_repo_file, repo_root};

/// Lines that differ between versions.
const VERSION_LABELS: [&str; 2] = ["helm.sh/chart:", "app.kubernetes.io/version:"];

#[test]
fn kubernetes_chart_renders_as_recorded() {
    if !has_helm() {
        return;
    }
    let recorded = read_repo_file("tests/docs/chart.txt");
    let mut sections = recorded.split("\n$ ");
    let defaults = render("");
    let mut found = defaults.join("\n");
    let flags = sections
        .by_ref()
        .skip(1)
        .filter_map(|section| section.lines().next());
    for flags in flags {
        found += &format!(
            "\n\n$ {flags}\n{}",
            changed_lines(&defaults, &render(flags)).join("\n")
        );
    }
    assert_eq!(
        found.trim_end(),
        recorded.trim_end(),
        "\nIf the defaults differ, an upgrade restarts or renames what is installed. Otherwise, record this:\n{found}"
    );
}

#[test]
fn chart_and_manifests_have_the_same_quorum_checks() {
    let checks = |file: &str| {
        let text = read_repo_file(file);
        let (_, rest) = text.split_once("startupProbe:").unwrap();
        let (checks, _) = rest.split_once("sleep \"$pause\"").unwrap();
        checks.to_string()
    };
    // kustomize appends a suffix after "-http", so the manifests cannot derive that Service's name from the pod's.
    let manifests = checks("deploy/kubernetes/statefulset.yaml");
    assert_eq!(
        checks("deploy/helm/raftlookupd/templates/statefulset.yaml"),
        manifests.replace("${HTTP_SERVICE}", "${POD_NAME%-*}-http")
    );
}

/// `helm upgrade --reuse-values` lacks the values that the installed chart did not have.
#[test]
fn quorum_checks_are_on_unless_turned_off() {
    if !has_helm() {
        return;
    }
    let missing =
        "--set=nsqlookupd.quorumChecks=null,nsqlookupd.terminationGracePeriodSeconds=null";
    assert_eq!(render(missing), render(""));
    let off = render("--set=nsqlookupd.quorumChecks=false").join("\n");
    assert!(!off.contains("exec:"), "{off}");
    assert!(off.contains("minReadySeconds:"), "{off}");
}

/// `helm upgrade --reuse-values` from 0.7.0 has none of these values.
#[test]
fn repairs_are_on_unless_turned_off() {
    if !has_helm() {
        return;
    }
    let missing = "--set=nsqlookupd.repairChannels=null,nsqlookupd.repairAllow=null \
        --set=nsqlookupd.secrets.nsqdCa=null,nsqlookupd.secrets.nsqdTls=null";
    assert_eq!(render(missing), render(""));
    // The variable would override an "off" in `extraEnvFrom` or in a configuration file.
    assert!(!render("").concat().contains("REPAIR_CHANNELS"));
}

/// Server-side apply refuses a variable that occurs twice.
#[test]
fn extra_env_replaces_the_variables_of_the_chart() {
    if !has_helm() {
        return;
    }
    let all = "--show-only=templates/statefulset.yaml \
        --set=nsqlookupd.nsqdAck=commit,nsqlookupd.repairChannels=false,nsqlookupd.repairAllow={::1} \
        --set=nsqlookupd.secrets.nsqdCa=ca,nsqlookupd.secrets.nsqdTls=client,nsqlookupd.peerAllow={::1}";
    let variables = |flags: &str| {
        let lines = render(flags).into_iter().map(|line| line.trim().to_owned());
        let env = lines.skip_while(|line| line != "env:");
        Vec::from_iter(env.take_while(|line| line != "ports:"))
    };
    let ours = variables(all);
    let names = Vec::from_iter(ours.iter().filter_map(|line| line.strip_prefix("- name: ")));
    assert_eq!(names.len(), 9, "{ours:#?}");
    // A second list is refused.
    for name in names.iter().filter(|name| !name.ends_with("PEER_ALLOW")) {
        let env = variables(&format!(
            "{all} --set=nsqlookupd.extraEnv[0].name={name},nsqlookupd.extraEnv[0].value=own"
        ));
        let entry = format!("- name: {name}");
        assert_eq!(env.iter().filter(|line| **line == entry).count(), 1);
        assert!(env.ends_with(&[entry, "value: own".into()]), "{env:#?}");
    }
}

#[test]
fn the_fast_start_is_set_once_wherever_the_members_may_wait_for_commits() {
    if !has_helm() {
        return;
    }
    for (values, count) in [
        ("nsqdAck=receipt", 0),
        ("extraArgs={--nsqd-ack=commit}", 1),
        ("extraArgs={-nsqd-ack,commit}", 1),
        ("extraArgs={--nsqd-ack=receipt}", 0),
        (
            "nsqdAck=commit,nsqlookupd.extraArgs={--nsqd-ack,receipt}",
            0,
        ),
        ("extraEnv[0].name=RAFTLOOKUPD_NSQD_ACK", 1),
        (
            "extraEnv[0].name=RAFTLOOKUPD_NSQD_ACK,nsqlookupd.extraEnv[0].value=receipt",
            0,
        ),
        (
            "nsqdAck=commit,nsqlookupd.extraEnv[0].name=RAFTLOOKUPD_FAST_NSQD_START",
            1,
        ),
    ] {
        let rendered = render(&format!("--set=nsqlookupd.{values}")).concat();
        assert_eq!(
            rendered.matches("FAST_NSQD_START").count(),
            count,
            "{values}"
        );
    }
}

#[test]
fn the_chart_renders_only_with_a_guard_for_the_peer_port() {
    if !has_helm() {
        return;
    }
    let without_secret = |value| format!("--set=nsqlookupd.secrets.cluster=,nsqlookupd.{value}");
    for value in [
        "secrets.peerTls=certificate",
        "peerAllow={10.0.0.0/8}",
        "extraArgs={--peer-allow=10.0.0.0/8}",
        "extraArgs={--cluster-secret-file,/secret}",
        "extraEnv[0].name=RAFTLOOKUPD_PEER_ALLOW",
    ] {
        let rendered = render(&without_secret(value)).concat();
        assert!(!rendered.contains("0.0.0.0/0"), "{value}");
    }
    let manual = read_repo_file("docs/kubernetes.md");
    let create_secret = manual
        .lines()
        .find(|line| line.starts_with("kubectl create secret generic lookup-secret "))
        .unwrap();
    // The chart cannot see whether the last two contain a guard.
    for value in [
        "peerAllow=null",
        "networkPolicy.enabled=true",
        "extraArgs={--config=/member.toml}",
        "extraEnvFrom[0].configMapRef.name=settings",
    ] {
        let refused = template(&without_secret(value));
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(error.contains(create_secret), "{refused:?}");
        assert!(error.contains("--set nsqlookupd.secrets.cluster=lookup-secret"));
    }
}

#[test]
fn two_lists_for_the_peer_port_are_refused() {
    if !has_helm() {
        return;
    }
    for value in [
        "extraArgs={--peer-allow=::1}",
        "extraEnv[0].name=RAFTLOOKUPD_PEER_ALLOW",
    ] {
        let refused = template(&format!(
            "--set=nsqlookupd.peerAllow={{10.0.0.0/8}},nsqlookupd.{value}"
        ));
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(error.contains("remove one of the two"), "{refused:?}");
    }
}

#[test]
fn the_topics_job_visits_nsqds_only_if_asked() {
    if !has_helm() {
        return;
    }
    for (value, expected) in [("true", true), ("false", false), ("null", false)] {
        let flags =
            format!("--set=nsqlookupd.topics.orders={{billing}},nsqlookupd.topicsOnNsqds={value}");
        assert_eq!(render(&flags).concat().contains("--on-nsqds"), expected);
    }
}

/// An annotation that asks for a sidecar would keep the Job from completing.
#[test]
fn the_topics_job_has_its_own_pod_metadata() {
    if !has_helm() {
        return;
    }
    let flags = "--show-only=templates/topics.yaml --set=nsqlookupd.topics.orders={billing} \
        --set=nsqlookupd.podAnnotations.sidecar=wanted \
        --set=nsqlookupd.topicsPodAnnotations.mesh=outside,nsqlookupd.topicsPodLabels.team=shop";
    let job = render(flags).join("\n");
    let (_, pod) = job.split_once("template:").unwrap();
    assert!(pod.contains("mesh: outside"), "{pod}");
    assert!(pod.contains("team: shop"), "{pod}");
    assert!(!pod.contains("sidecar"), "{pod}");
}

#[test]
fn the_topics_job_shares_only_the_node_affinity() {
    if !has_helm() {
        return;
    }
    let flags = "--show-only=templates/topics.yaml --set=nsqlookupd.topics.orders={billing} \
        --set=nsqlookupd.affinity.nodeAffinity.a=b,nsqlookupd.affinity.podAntiAffinity.c=d";
    let job = render(flags).join("\n");
    assert!(job.contains("nodeAffinity:"), "{job}");
    assert!(!job.contains("podAntiAffinity:"), "{job}");
}

/// Flux appends `+` and a revision to the version of a chart.
#[test]
fn labels_stay_valid_with_build_metadata_in_the_version() {
    if !has_helm() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let version = format!("1.2.3+{}", "abcdef.".repeat(8) + "0");
    let mut package = Command::new("helm");
    package.args([
        "package",
        "--version",
        &version,
        "--app-version",
        &version,
        "--destination",
    ]);
    let packaged = package
        .arg(directory.path())
        .arg(repo_root().join("deploy/helm/raftlookupd"))
        .output()
        .unwrap();
    assert!(packaged.status.success(), "{packaged:?}");
    let chart = directory.path().join(format!("raftlookupd-{version}.tgz"));
    let output = Command::new("helm")
        .args(["template", "lookup", "--set=nsqlookupd.secrets.cluster=s"])
        .arg(chart)
        .output()
        .unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    let values = text.lines().filter_map(|line| {
        VERSION_LABELS
            .iter()
            .find_map(|key| line.trim().strip_prefix(key))
    });
    let values = Vec::from_iter(values.map(|value| value.trim().trim_matches('"')));
    assert!(!values.is_empty(), "{text}");
    for value in values {
        let ends_well = value.ends_with(|c: char| c.is_ascii_alphanumeric());
        assert!(
            value.contains("1.2.3_abcdef") && value.len() <= 63 && ends_well,
            "{value}"
        );
    }
}

#[test]
fn aliases_that_would_lead_nowhere_are_refused() {
    if !has_helm() {
        return;
    }
    for (flags, reason) in [
        (
            "clusterIPs={10.96.0.1}",
            "requires nsqlookupd.aliases.service",
        ),
        ("service=lookup-nsqlookupd", "this release's own Service"),
        (
            "service=old,nsqlookupd.replicaCount=1,nsqlookupd.aliases.clusterIPs={10.96.0.1,10.96.0.2}",
            "more addresses than there are members",
        ),
    ] {
        let refused = template(&format!("--set=nsqlookupd.aliases.{flags}"));
        let error = String::from_utf8_lossy(&refused.stderr);
        assert!(error.contains(reason), "{refused:?}");
    }
    // `helm upgrade --reuse-values` from 0.7.0 lacks the value.
    assert_eq!(render("--set=nsqlookupd.aliases=null"), render(""));
}

#[test]
fn helm_test_asks_every_member_for_its_status() {
    if !has_helm() {
        return;
    }
    let output = template("--show-only=templates/test.yaml --set=nsqlookupd.replicaCount=2");
    let pod = String::from_utf8(output.stdout).unwrap();
    let endpoints = "value: lookup-nsqlookupd-0.lookup-nsqlookupd.nsq.svc:4161,\
                     lookup-nsqlookupd-1.lookup-nsqlookupd.nsq.svc:4161\n";
    for expected in ["helm.sh/hook: test", "[raftlookupd, status]", endpoints] {
        assert!(pod.contains(expected), "{pod}");
    }
    // The members' services must not select the pod.
    assert!(!pod.contains("app.kubernetes.io/instance"), "{pod}");
}

#[test]
fn a_numeric_tag_is_printed_in_full() {
    if !has_helm() {
        return;
    }
    // Like a values file, JSON makes the number a float.
    let rendered = render("--set-json=image.tag=20261225").join("\n");
    assert!(rendered.contains("\"raftlookupd:20261225\""), "{rendered}");
}

#[test]
fn disabling_the_members_fails_an_installation_but_no_upgrade() {
    if !has_helm() {
        return;
    }
    let refused = template("--set=nsqlookupd.enabled=false");
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(error.contains("nsqlookupd.enabled is false"), "{refused:?}");
    let upgraded = render("--is-upgrade --set=nsqlookupd.enabled=false");
    assert_eq!(upgraded, render(""));
}

fn has_helm() -> bool {
    let found = Command::new("helm").arg("version").output().is_ok();
    if !found {
        raftlookupd_test_kit::skip::skip("install helm");
    }
    found
}

fn template(flags: &str) -> Output {
    Command::new("helm")
        .args(["template", "lookup", "--namespace=nsq"])
        // Helm applies --set after --set-json, whatever their order.
        .arg("--set-json=image.tag=\"TAG\"")
        .arg("--set-json=nsqlookupd.secrets.cluster=\"my-secret\"")
        .args(flags.split_whitespace())
        .arg(repo_root().join("deploy/helm/raftlookupd"))
        .output()
        .unwrap()
}

/// The lines of the objects that an installation creates, without comments.
fn render(flags: &str) -> Vec<String> {
    let output = template(&format!("--skip-tests {flags}"));
    assert!(output.status.success(), "{flags}: {output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let is_kept = |line: &&str| {
        let line = line.trim();
        !line.is_empty()
            && !line.starts_with('#')
            && !VERSION_LABELS.iter().any(|key| line.starts_with(key))
    };
    text.lines().filter(is_kept).map(Into::into).collect()
}

/// The lines of `defaults` that occur nowhere in `rendered`, and then the lines that `rendered` has in addition.
fn changed_lines(defaults: &[String], rendered: &[String]) -> Vec<String> {
    let (kept, removed): (Vec<_>, Vec<_>) =
        defaults.iter().partition(|line| rendered.contains(line));
    let mut changed = Vec::new();
    for line in removed {
        changed.push(format!("removed: {}", line.trim()));
    }
    let mut expected = kept.into_iter().peekable();
    let is_new = |line: &&String| expected.next_if_eq(line).is_none();
    changed.extend(rendered.iter().filter(is_new).cloned());
    assert_eq!(expected.next(), None, "a line of the defaults is missing");
    changed
}
