name: ci

on:
  push:
    branches: [main]
  pull_request:
  # The release workflow runs it first.
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Each release of clippy has new lints, and warnings are errors. Raise this version together with the fixes.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  # Installs everything that a test needs, so that a skipped test is a failure.
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      FAIL_ON_SKIP: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          # The previous release is built from the history.
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt,clippy

      - name: Install NSQ
        env:
          RELEASE: https://github.com/nsqio/nsq/releases/download/v1.3.0
          ARCHIVE: nsq-1.3.0.linux-amd64.go1.21.5.tar.gz
          SHA256: eeeb62e003ca7c514b6cb6ef1bbe9d3754f14657ef276e3ebb54b5d57bd7988a
        run: |
          mkdir "$RUNNER_TEMP/nsq"
          cd "$RUNNER_TEMP/nsq"
          curl --fail --location --retry 3 --remote-name "$RELEASE/$ARCHIVE"
          sha256sum --check <<<"$SHA256  $ARCHIVE"
          tar --extract --strip-components=1 --file "$ARCHIVE"
          echo "NSQ_BIN_DIR=$PWD/bin" >>"$GITHUB_ENV"

      # The runner already has Chromium, Go, Helm, Node.js and Python.
      - name: Install HAProxy, nginx, promtool, socat and strace
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends haproxy nginx-light prometheus socat strace

      - name: Install the client libraries
        run: |
          clients=$RUNNER_TEMP/clients
          python3 -m venv "$clients"
          "$clients/bin/pip" install ansq==0.3.0 gnsq==1.0.2 pynsq==0.9.1
          npm install --prefix "$clients" nsqjs@0.13.0
          cargo build --manifest-path tests/fixtures/clients/tokio_nsq_consumer/Cargo.toml --target-dir "$clients/target"
          echo "$clients/bin" >>"$GITHUB_PATH"
          echo "NODE_PATH=$clients/node_modules" >>"$GITHUB_ENV"
          echo "NSQ_CLIENT=$clients/target/debug/tokio_nsq_consumer" >>"$GITHUB_ENV"

      - name: Build the previous release
        run: |
          tests/scripts/rolling-upgrade --build-only "$RUNNER_TEMP/previous-raftlookupd"
          echo "PREVIOUS_RAFTLOOKUPD=$RUNNER_TEMP/previous-raftlookupd" >>"$GITHUB_ENV"

      # The commands of the docs run in user namespaces, where even root needs permission to enter the checkout.
      - name: Allow user namespaces
        run: |
          sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
          chmod o+rx "$HOME"

      # As root, because the tests of full disks mount file systems.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  # Enforces the times that the documentation promises.
  timed:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends strace
      - run: tests/scripts/timed

  # The README's commands on the other supported systems.
  portable:
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
        # A release has nothing for macOS, so it does not wait for those tests.
        exclude:
          - runner: ${{ github.ref_type == 'tag' && 'macos-15' || '' }}
    runs-on: ${{ matrix.runner }}
    # The tests have never run on macOS. Remove this line once they have passed there.
    continue-on-error: ${{ startsWith(matrix.runner, 'macos') }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo dev --help
      - run: tests/run
      - run: tests/run long

  # The image is built with the oldest supported Rust, so this job also checks that version.
  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    env:
      FAIL_ON_SKIP: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: tests/scripts/compose
