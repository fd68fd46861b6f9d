# Prepares a Debian machine and runs .ci/run, which defines all checks.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without a change to the code.
  schedule:
    - cron: "17 3 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.95-bookworm
      # The tests create network namespaces, mount file systems and use io_uring. The init process reaps the daemons that they kill.
      options: --privileged --init
    env:
      ADDAX_REQUIRE_ADVISORIES: "1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: rustup component add clippy rustfmt
      - uses: actions/cache@v4
        with:
          path: ~/.cache/addax
          key: addax-${{ hashFiles('Cargo.lock', '.ci/run', '.github/workflows/ci.yml') }}
          restore-keys: addax-
      - run: .ci/run ${{ github.event_name != 'pull_request' && '--full' || '' }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-logs
          path: ~/.cache/addax/target/test-logs
          include-hidden-files: true
