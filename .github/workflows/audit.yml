name: audit

on:
  push:
    branches: [main]
    paths: [Cargo.lock, deny.toml]
  pull_request:
    paths: [Cargo.lock, deny.toml]
  schedule:
    - cron: 17 5 * * 1

permissions:
  contents: read

jobs:
  dependencies:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install cargo-deny --locked
      - run: cargo deny check

  fuzz:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    env:
      FUZZ_CORPUS: ${{ github.workspace }}/fuzz/corpus
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install cargo-fuzz --locked
      - run: cargo test --workspace --locked --lib fuzzing
      - run: |
          export RUSTC_BOOTSTRAP=1
          for target in $(cargo fuzz list); do
            cargo fuzz run "$target" -- -max_total_time=120 -rss_limit_mb=2048
          done
