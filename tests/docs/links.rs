//! Checks that links between pages, and to files, have a target. Does not use the network.

use crate::markdown::Page;
use crate::{page_paths, parse_page, read_repo_file, repo_root};

#[test]
fn links_have_targets() {
    let mut broken = Vec::new();
    for file in page_paths() {
        let page = parse_page(&file);
        for (line, link) in &page.links {
            if !has_target(&file, &page, link) {
                broken.push(format!("{file}:{line}: {link}"));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn each_alert_names_its_own_runbook() {
    let rules = read_repo_file("deploy/prometheus/alerts.yml");
    let page = parse_page("docs/monitoring.md");
    let alerts: Vec<&str> = rules.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let anchor = alert.lines().next().unwrap().to_lowercase();
        let annotation = format!("runbook: docs/monitoring.md#{anchor}\n");
        assert!(alert.contains(&annotation), "{alert}");
        assert!(has_anchor(&page, &anchor), "{anchor}");
    }
}

#[test]
fn the_index_lists_every_page() {
    let index = parse_page("docs/README.md");
    let mut missing = page_paths();
    missing.retain(|file| {
        let is_listed = |page: &str| index.links.iter().any(|(_, link)| link == page);
        file.strip_prefix("docs/")
            .is_some_and(|page| page != "README.md" && !is_listed(page))
    });
    assert!(missing.is_empty(), "{missing:?}");
}

/// Installed programs and files keep pointing to these places, so no later manual may move them.
#[test]
fn what_releases_cite_still_exists() {
    let index = parse_page("docs/README.md");
    for link in [
        "behaviour.md#when-nsqd-gets-ok",
        "compatibility.md",
        "earlier-releases.md#a-comment-in-the-secrets-file",
        "installation.md#connect-nsqadmin",
        "kubernetes.md#in-place-of-the-nsqlookupds-of-nsqs-chart",
        "kubernetes.md#restore",
        "kubernetes.md#service-meshes",
        "membership.md",
        "migration.md#swap-in-place",
        "operations.md",
        "other-installations.md#docker-compose",
        "other-installations.md#one-load-balancer",
        "quick-start.md#docker-compose",
        "reference.md#exit-statuses",
        "repairs.md",
        "security.md#add-a-secret-or-tls-to-a-running-cluster",
        "security.md#rebuild-a-lost-directory",
        "security.md#replace-the-ca",
        "security.md#use-your-own-ca",
        "topics.md#retire-a-channel-or-topic",
        "upgrading.md",
    ] {
        assert!(has_target("docs/README.md", &index, link), "{link}");
    }
}

fn has_target(from: &str, page: &Page, link: &str) -> bool {
    if link.contains("://") {
        return true;
    }
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = repo_root().join(from).with_file_name(file);
    match (file, anchor) {
        ("", anchor) => has_anchor(page, anchor),
        (_, "") => target.exists(),
        (_, anchor) => {
            let text = std::fs::read_to_string(&target).unwrap_or_default();
            file.ends_with(".md") && has_anchor(&Page::parse(&text), anchor)
        }
    }
}

fn has_anchor(page: &Page, anchor: &str) -> bool {
    page.line_of(anchor).is_some()
}
