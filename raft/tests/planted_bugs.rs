//! Checks that the patches in `tests/scripts/planted-bugs/` still apply. Only the nightly workflow runs them.

use std::fs;
use std::path::Path;

#[test]
fn every_planted_bug_still_applies() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let entries = fs::read_dir(root.join("tests/scripts/planted-bugs")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let mut hunks = 0;
    for path in paths.filter(|path| path.extension() == Some("patch".as_ref())) {
        let patch = fs::read_to_string(&path).unwrap();
        for changes in patch.split("\n--- a/").skip(1) {
            let (file, _) = changes.split_once('\n').unwrap();
            let source = fs::read_to_string(root.join(file)).unwrap();
            for hunk in changes.split("\n@@").skip(1) {
                let lines = hunk.lines().skip(1);
                let old: Vec<_> = lines
                    .filter_map(|line| line.strip_prefix([' ', '-']))
                    .collect();
                let old = format!("\n{}\n", old.join("\n"));
                assert_eq!(
                    source.matches(&old).count(),
                    1,
                    "{}: {file} must have these lines once:{old}",
                    path.display()
                );
                hunks += 1;
            }
        }
    }
    assert!(hunks > 0);
}
