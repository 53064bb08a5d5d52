//! Checks that links between pages, and to files, have a target. Does not use the network.

use std::path::Path;

use crate::markdown::Page;
use crate::{page_paths, parse_page, read_repo_file, repo_root};

#[test]
fn links_have_targets() {
    let broken: Vec<String> = page_paths()
        .iter()
        .flat_map(|file| {
            let page = parse_page(file);
            let broken = page
                .links
                .iter()
                .filter(|(_, link)| !has_target(file, &page, link));
            let messages = broken.map(|(line, link)| format!("{file}:{line}: {link}"));
            messages.collect::<Vec<_>>()
        })
        .collect();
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
            is_page(&target) && has_anchor(&Page::parse(&read_or_empty(&target)), anchor)
        }
    }
}

fn has_anchor(page: &Page, anchor: &str) -> bool {
    page.anchors.iter().any(|known| known == anchor)
}

fn is_page(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "md")
}

fn read_or_empty(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}
