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

/// The archive and the release notes have the changelog without the manual.
#[test]
fn the_changelog_links_to_no_other_page() {
    let mut links = parse_page("CHANGELOG.md").links;
    links.retain(|(_, link)| !link.starts_with('#'));
    assert!(links.is_empty(), "{links:?}");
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

/// Messages and deployment files cite a section as `"Heading" in docs/page.md`.
#[test]
fn cited_headings_exist() {
    let mut paths =
        Vec::from(["src", "raft/src", "storage/src", "deploy"].map(|dir| repo_root().join(dir)));
    let (mut citations, mut broken) = (0, Vec::new());
    while let Some(path) = paths.pop() {
        if let Ok(entries) = std::fs::read_dir(&path) {
            paths.extend(entries.map(|entry| entry.unwrap().path()));
            continue;
        }
        // Without the backslashes that escape quotes in string literals.
        let text = std::fs::read_to_string(&path)
            .unwrap_or_default()
            .replace('\\', "");
        for (before, after) in text
            .lines()
            .filter_map(|line| line.split_once("\" in docs/"))
        {
            let heading = before.rsplit('"').next().unwrap();
            let file = format!("docs/{}.md", after.split(".md").next().unwrap());
            let (_, anchor) = &Page::parse(&format!("# {heading}")).anchors[0];
            citations += 1;
            if !has_anchor(&parse_page(&file), anchor) {
                broken.push(format!("{}: {heading} in {file}", path.display()));
            }
        }
    }
    assert!(citations > 0 && broken.is_empty(), "{broken:#?}");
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
