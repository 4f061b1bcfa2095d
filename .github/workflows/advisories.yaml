# Checks the locked dependencies against the RustSec advisory database. An advisory can appear without
# any change to untorn, so this also runs every week and before each release.
name: advisories
on:
  push:
    branches: [main]
    paths: [Cargo.lock, .cargo/deny.toml]
  pull_request:
    paths: [Cargo.lock, .cargo/deny.toml]
  schedule:
    - cron: "17 5 * * 1"
  workflow_call:
permissions:
  contents: read
jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked --workspace check --config .cargo/deny.toml advisories
