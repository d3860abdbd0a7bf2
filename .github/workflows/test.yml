# See CONTRIBUTING.md for what each script does.
name: test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  # Pinned because warnings are errors here, and a new compiler could introduce more of them.
  RUSTUP_TOOLCHAIN: 1.95.0

defaults:
  run:
    shell: bash

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    env:
      REDLOCKS_REQUIRE_SERVERS: 1
      # Ubuntu's AppArmor profile may keep MySQL out of /dev/shm.
      TMPDIR: /tmp
      FORM: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--exhaustive' || '--full' }}
    steps:
      - uses: actions/checkout@v6
      # Used to install Kubernetes and additional server versions.
      - uses: mamba-org/setup-micromamba@v3
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      # Speeds up the slow tests.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - uses: Swatinem/rust-cache@v2
      - run: scripts/test "$FORM"

  # The README's quick start, with the latest stable compiler and Docker's default /dev/shm.
  quick-start:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      # Not a `container:` job, which would inherit the pinned toolchain and wouldn't reap orphaned processes.
      - run: |
          docker run --rm --init --volume "$PWD:/source:ro" rust:latest bash -euxc '
            cp -r /source /redlocks
            cd /redlocks
            cargo run --example quickstart
            cargo test
            scripts/test
          '

  # Applications don't use our lock files, so test the versions that Cargo would select for them today.
  latest-dependencies:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: stable
      # Otherwise Cargo would hold back versions that need a newer compiler than our `rust-version`.
      CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow
      TMPDIR: /tmp
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: cargo update
      - run: cargo update --manifest-path tests/tls/Cargo.toml
      - run: scripts/test
      - run: cargo test --workspace --features redlocks-tests/sqlx-0-9 --test postgres
      - run: cargo run --manifest-path tests/tls/Cargo.toml --features mixed
      - run: cargo run --manifest-path tests/tls/Cargo.toml --features mixed-aws-lc

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-audit
      - run: cargo audit
      - run: scripts/dependencies
      # Run from each application's directory so that the exemption in our .cargo/audit.toml doesn't apply.
      - name: Audit the generated Redis, PostgreSQL and Kubernetes applications
        run: |
          for program in target/new-programs/{default,redis*,postgres,postgres-tls*,kubernetes*}; do
            (cd "$program" && cargo audit --no-fetch)
          done

  oldest-rust:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.88 --profile minimal
      - run: cargo +1.88 check --locked -p redlocks -p redlock-cli --features redlocks/full

  without-servers:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo check --locked -p redlock-cli
      - run: >-
          cargo test --locked --tests -p redlock-core -p redlock-testkit -p redlocks-tests
          --no-default-features --features redlocks-tests/no-server

  verify:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install --yes redis-server postgresql
      - run: scripts/verify
      - run: scripts/mutants
