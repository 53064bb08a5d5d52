//! Renders the manifests as the base of an overlay.

use std::process::Command;

use serde_json::{Value, json};

use crate::repo_root;

#[test]
fn pods_use_the_names_that_an_overlay_gives_to_the_services() {
    if !has_kubectl() {
        return;
    }
    let add = |kind: &str, path: &str, value: Value| {
        let patch = json!([{"op": "add", "path": format!("/spec/template/metadata{path}"), "value": value}]);
        json!({"target": {"kind": kind}, "patch": patch.to_string()})
    };
    // The pods of 0.11.0 had no annotations, so a patch had to add the whole map. For 0.12.0, it adds an entry.
    let for_0_11 = [
        add("StatefulSet", "/annotations", json!({"scrape": "true"})),
        add("Job", "", json!({"annotations": {"scrape": "true"}})),
    ];
    let for_0_12 =
        ["StatefulSet", "Job"].map(|kind| add(kind, "/annotations/scrape", json!("true")));
    for (prefix, suffix, patches) in [
        ("", "", &[][..]),
        ("", "", &for_0_11),
        ("live-", "", &for_0_11),
        ("", "-eu", &[]),
        ("live-", "-eu", &for_0_12),
    ] {
        let rendered = render(
            &json!({"resources": ["base", "topics.yaml"], "namespace": "nsq", "namePrefix": prefix, "nameSuffix": suffix, "patches": patches}),
        );
        let objects: String = rendered
            .iter()
            .map(|object| expand_variables(object, &rendered))
            .collect();
        assert_eq!(objects.matches("scrape: \"true\"").count(), patches.len());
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

#[test]
fn the_members_have_a_secret_unless_an_overlay_allows_all_peers() {
    if !has_kubectl() {
        return;
    }
    let members = |components: &[&str], patches: &[&Value]| {
        let overlay = json!({"resources": ["base"], "namePrefix": "live-", "components": components, "patches": patches});
        render(&overlay).concat()
    };
    let guarded = members(&[], &[]);
    assert!(guarded.contains("CLUSTER_SECRET_FILE"), "{guarded}");
    // The name in the manual's command, which a prefix does not change.
    assert!(guarded.contains("secretName: raftlookupd-secret\n"));
    assert!(!guarded.contains("PEER_ALLOW"), "{guarded}");

    let component = ["base/allow-all-peers"];
    let open = members(&component, &[]);
    assert!(open.contains("value: 0.0.0.0/0,::/0\n"), "{open}");
    assert!(!open.to_lowercase().contains("secret\n"), "{open}");
    assert!(!open.contains("CLUSTER_SECRET_FILE"), "{open}");

    // An overlay can narrow the list by its name, or as the first entry of `env`.
    let list = "10.244.0.0/16";
    let container =
        json!({"name": "raftlookupd", "env": [{"name": "RAFTLOOKUPD_PEER_ALLOW", "value": list}]});
    for patch in [
        json!({"kind": "StatefulSet", "metadata": {"name": "raftlookupd"}, "spec": {"template": {"spec": {"containers": [container]}}}}),
        json!([{"op": "replace", "path": "/spec/template/spec/containers/0/env/0/value", "value": list}]),
    ] {
        let patch = json!({"target": {"kind": "StatefulSet"}, "patch": patch.to_string()});
        let narrowed = members(&component, &[&patch]);
        assert_eq!(narrowed, open.replace("0.0.0.0/0,::/0", list));
    }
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
fn expand_variables(object: &str, all: &[String]) -> String {
    let mut expanded = object.replace("$(POD_NAMESPACE)", "nsq");
    let value_of = |text: &str, key: &str| {
        let (_, rest) = text.split_once(&format!(" {key}: ")).unwrap();
        rest.lines().next().unwrap().to_string()
    };
    for name in ["SET_NAME", "HTTP_SERVICE"] {
        if let Some((_, source)) = object.split_once(&format!("- name: {name}\n")) {
            let value = &if source.contains("configMapKeyRef") {
                let name = format!("\n  name: {}\n", value_of(source, "name"));
                let config_map = all.iter().find(|other| other.contains(&name)).unwrap();
                value_of(config_map, &value_of(source, "key"))
            } else {
                let path = value_of(source, "fieldPath");
                let label = path.strip_prefix("metadata.labels['").unwrap();
                let (_, labels) = object.split_once("\n      labels:\n").unwrap();
                value_of(labels, label.trim_end_matches("']"))
            };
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
