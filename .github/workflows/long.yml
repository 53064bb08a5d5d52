# Searches for new failures. The tests of each change use fixed seeds, so that their verdict can be repeated.
name: long

on:
  schedule:
    - cron: 41 2 * * *
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  faults:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      CHECK_TIMES: "1"
      FAULT_SECONDS: "1800"
      FAULT_SEED: ${{ github.run_id }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # This job checks times, so it runs without the assertions.
      - run: cargo test --release --locked --test faults -- --test-threads=1 --nocapture

  simulations:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    env:
      # The run number with five zeros, so that each run begins after the seeds of the previous one.
      SIM_FIRST: ${{ github.run_number }}00000
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Sessions and visits
        run: tests/scripts/simulations 5000 --profile checked
      - name: Members
        if: ${{ !cancelled() }}
        run: SIM_SEEDS=5000 cargo test --profile checked --locked --package raftlookupd-raft --test simulation random_histories
      - name: Long lives
        if: ${{ !cancelled() }}
        run: SIM_SEEDS=200 cargo test --profile checked --locked --package raftlookupd-raft --test simulation -- --include-ignored long_lives
      - name: Requests, repairs and regions
        if: ${{ !cancelled() }}
        run: >-
          SIM_SEEDS=300 cargo test --profile checked --locked --package raftlookupd-raft --test simulation --
          --include-ignored does_no_harm repair_completes across_regions accepted_timing
      - name: Scripts
        if: ${{ !cancelled() }}
        run: "ALL_VARIANTS=1 SIM_SEEDS=30 cargo test --profile checked --locked --package raftlookupd-raft --test simulation -- --include-ignored scripts::"
      - name: Replay of members
        if: ${{ !cancelled() }}
        run: SIM_SEEDS=100 cargo test --profile checked --locked --package raftlookupd-raft --test simulation -- --include-ignored a_seed_replays_exactly
      - name: Storage
        if: ${{ !cancelled() }}
        run: ALL_VARIANTS=1 LOG_SEEDS=200 CRASH_SEEDS=20 DAMAGE_SEEDS=200 cargo test --profile checked --locked --package raftlookupd-storage

  planted-bugs:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: tests/scripts/planted-bugs/run

  coverage:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools
      - run: tests/scripts/coverage
      - name: Lines that never ran
        if: ${{ !cancelled() }}
        run: |
          sed 's/^/    /' target/coverage/summary.txt >>"$GITHUB_STEP_SUMMARY"
          cat target/coverage/uncovered.txt
