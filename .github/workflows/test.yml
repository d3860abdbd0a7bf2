# Only calls the scripts that contributors run. See CONTRIBUTING.md.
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

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      # Installs other versions of the servers. Without it, their tests are left out.
      - uses: mamba-org/setup-micromamba@v2
      - run: scripts/test --full

  proofs:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: scripts/proofs
      - run: scripts/mutants
