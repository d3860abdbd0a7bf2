# Creates a release with the CLI binaries for each version tag, and publishes the book. See CONTRIBUTING.md for the
# required repository settings.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  binaries:
    strategy:
      matrix:
        include:
          - target: x86_64-unknown-linux-musl
            runner: ubuntu-24.04
          - target: aarch64-unknown-linux-musl
            runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    env:
      TARGET: ${{ matrix.target }}
      # Needed to compile ring's C code.
      TARGET_CC: musl-gcc
      CARGO_PROFILE_RELEASE_STRIP: symbols
    steps:
      - uses: actions/checkout@v6
      - run: sudo apt-get update && sudo apt-get install -y musl-tools redis-server
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target "$TARGET"
      - run: cargo build --locked --release -p redlock-cli --target "$TARGET"
      - name: Check that the CLI is statically linked, matches the tag, and can acquire a lock
        run: |
          cp "target/$TARGET/release/redlock" .
          file redlock | grep -E 'statically linked|static-pie linked'
          test "$(./redlock --version)" = "redlock ${GITHUB_REF_NAME#v}"
          sudo systemctl start redis-server
          REDLOCK_NODES=redis://localhost ./redlock run release -- true
      - name: Collect third-party license notices
        working-directory: redlock-cli
        run: |
          cargo install cargo-bundle-licenses@5.0.0 --locked
          cargo bundle-licenses --format yaml --output ../THIRD-PARTY-LICENSES.yml
      - run: >-
          tar czf "redlock-$TARGET.tar.gz" --owner 0 --group 0
          redlock LICENSE-APACHE LICENSE-MIT THIRD-PARTY-LICENSES.yml
      - uses: actions/upload-artifact@v7
        with:
          name: redlock-${{ matrix.target }}
          path: redlock-${{ matrix.target }}.tar.gz

  release:
    needs: binaries
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: redlock-*
          merge-multiple: true
      - run: sha256sum redlock-*.tar.gz >SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" redlock-*.tar.gz SHA256SUMS --verify-tag
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  book:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo install mdbook@0.5.2 --locked
      - run: scripts/docs
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/book

  pages:
    needs: [book, release]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      id-token: write
      pages: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v5
