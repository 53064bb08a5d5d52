cd "$REPOSITORY"
skip 'tests/scripts/rolling-upgrade' 'takes half an hour'
skip 'deploy/release/build' 'takes ten minutes'
if grep -q ' - unreleased$' CHANGELOG.md; then
  skip 'deploy/release/check-version' 'requires the date of the release'
else
  run 'deploy/release/check-version'
fi
skip 'git tag' 'publishes a release'
skip 'cargo publish' 'publishes the crates'
