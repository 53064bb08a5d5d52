//! Checks that the patches in `tests/scripts/planted-bugs/` still apply. Only the nightly workflow runs them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

#[test]
fn every_planted_bug_still_applies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let entries = fs::read_dir(root.join("tests/scripts/planted-bugs")).unwrap();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.unwrap().path()));
    paths.retain(|path| path.extension() == Some("patch".as_ref()));
    paths.sort();
    // All patches are applied to the same sources, in this order.
    let mut sources = BTreeMap::new();
    let mut hunks = 0;
    for path in paths {
        let patch = fs::read_to_string(&path).unwrap();
        for changes in patch.split("\n--- a/").skip(1) {
            let (file, _) = changes.split_once('\n').unwrap();
            let read = || fs::read_to_string(root.join(file)).unwrap();
            let source = sources.entry(file.to_string()).or_insert_with(read);
            for hunk in changes.split("\n@@").skip(1) {
                let [old, new] = ['-', '+'].map(|side| {
                    let lines = hunk.lines().skip(1);
                    let lines =
                        Vec::from_iter(lines.filter_map(|line| line.strip_prefix([' ', side])));
                    format!("\n{}\n", lines.join("\n"))
                });
                assert_eq!(
                    source.matches(&old).count(),
                    1,
                    "{}: {file} must have these lines once:{old}",
                    path.display()
                );
                *source = source.replace(&old, &new);
                hunks += 1;
            }
        }
    }
    assert!(hunks > 0);
}
