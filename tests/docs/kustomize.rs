//! Renders the manifests as the base of an overlay.

use std::process::Command;

use serde_json::{Value, json};

use crate::repo_root;

#[test]
fn pods_use_the_names_that_an_overlay_gives_to_the_services() {
    if !has_kubectl() {
        return;
    }
    for (prefix, suffix) in [("", ""), ("live-", ""), ("", "-eu"), ("live-", "-eu")] {
        let rendered = render(
            &json!({"resources": ["base", "topics.yaml"], "namespace": "nsq", "namePrefix": prefix, "nameSuffix": suffix}),
        );
        let objects: String = rendered
            .iter()
            .map(|object| expand_variables(object))
            .collect();
        let set = format!("{prefix}raftlookupd{suffix}");
        let http = format!("{prefix}raftlookupd-http{suffix}");
        let peers = [0, 1, 2].map(|n| format!("{set}-{n}={set}-{n}.{set}.nsq.svc:4162"));
        for expected in [
            format!("\n  name: {set}\n"),
            format!("\n  name: {http}\n"),
            format!("serviceName: {set}\n"),
            format!("--broadcast-address=$(POD_NAME).{set}.nsq.svc\n"),
            format!("--initial-cluster={}\n", peers.join(",")),
            // These are the startup probe and the Job that declares topics.
            format!("service={http}:4161\n"),
            format!("value: {http}:4161\n"),
        ] {
            assert!(objects.contains(&expected), "{expected}\n{objects}");
        }
    }
}

#[test]
fn other_applications_render_the_same_beside_the_manifests() {
    if !has_kubectl() {
        return;
    }
    let shop = |resources: &[&str]| {
        let mut objects = render(&json!({"resources": resources, "namePrefix": "live-"}));
        objects.retain(|object| object.contains("name: live-postgres"));
        objects
    };
    let alone = shop(&["shop.yaml"]);
    assert_eq!(alone.len(), 3);
    assert_eq!(shop(&["shop.yaml", "base", "topics.yaml"]), alone);
}

/// An application in which many values happen to be the name of its Service.
fn shop_objects() -> String {
    let name = "postgres";
    let template = json!({
        "metadata": {"annotations": {"service": name}, "labels": {"app": name}},
        "spec": {"containers": [{"name": name, "args": [name], "env": [{"name": "USER", "value": name}]}]},
    });
    let kinds = [
        ("v1", "Service"),
        ("apps/v1", "StatefulSet"),
        ("batch/v1", "Job"),
    ];
    let object = |(version, kind)| json!({"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": {"template": template}});
    kinds.map(|kind| object(kind).to_string()).join("\n---\n")
}

/// Returns the objects of a kustomization, whose resources can be `base`, `topics.yaml` and `shop.yaml`.
fn render(kustomization: &Value) -> Vec<String> {
    let overlay = tempfile::tempdir().unwrap();
    let path = |name| overlay.path().join(name);
    let base = repo_root().join("deploy/kubernetes");
    // kustomize refuses an absolute path to a base.
    std::os::unix::fs::symlink(&base, path("base")).unwrap();
    std::fs::copy(base.join("topics.yaml"), path("topics.yaml")).unwrap();
    std::fs::write(path("shop.yaml"), shop_objects()).unwrap();
    std::fs::write(path("kustomization.yaml"), kustomization.to_string()).unwrap();
    let output = Command::new("kubectl")
        .arg("kustomize")
        .arg(overlay.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.split("---\n").map(String::from).collect()
}

/// Fills in the variables that name Services, as the kubelet and the shell do.
fn expand_variables(object: &str) -> String {
    let mut expanded = object.replace("$(POD_NAMESPACE)", "nsq");
    for name in ["SET_NAME", "HTTP_SERVICE"] {
        if let Some((_, source)) = object.split_once(&format!("- name: {name}\n")) {
            let annotation = source.split('\'').nth(1).unwrap();
            let (_, rest) = object.split_once(&format!("{annotation}: ")).unwrap();
            let value = rest.lines().next().unwrap();
            expanded = expanded.replace(&format!("$({name})"), value);
            expanded = expanded.replace(&format!("${{{name}}}"), value);
        }
    }
    expanded
}

fn has_kubectl() -> bool {
    let found = Command::new("kubectl").arg("--help").output().is_ok();
    if !found {
        raftlookupd_test_kit::skip::skip("install kubectl");
    }
    found
}
