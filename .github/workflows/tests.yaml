# Runs `.ci/run` for each change and each release, and `.ci/run all` every night.
#
# The tests need Debian 12, loop devices and a Docker engine that sees their files. So they run in a
# privileged container with an engine of its own.
name: tests
on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "23 1 * * *"
  workflow_dispatch:
  workflow_call:
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 2g --volume /dev:/dev --volume /var/lib/docker
    env:
      SIZE: ${{ contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name) && 'all' || '' }}
      UNTORN_CI_CACHE: /var/cache/untorn/crates
      UNTORN_RELEASED: /var/cache/untorn/released
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrades build earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/cache@v4
        with:
          path: /var/cache/untorn
          key: tests-${{ hashFiles('Cargo.lock', 'tests/compatibility/released/*.tar.gz') }}
          restore-keys: tests-
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          cargo install --locked cargo-nextest@0.9.143
          apt-get update
          apt-get install -y docker.io
          setsid --fork dockerd >/var/log/dockerd.log 2>&1
      - name: Build the released programs
        run: .ci/build-released "$UNTORN_RELEASED"
      - name: Test
        run: .ci/run ${SIZE:+"$SIZE"}
