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
    page.anchors.iter().any(|known| known == anchor)
}
