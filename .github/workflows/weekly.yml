name: weekly

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

# The jobs run the newest Python packages, Go modules and crates, so they get no secrets and save no cache.
permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  newest-grpc-go:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", check-latest: true, cache: false}
      - working-directory: proto/go
        run: |
          go mod tidy -diff
          go test ./...
          go get -u -t ./...
          go test ./...

  # Cargo.toml pins these crates, because KVAtlas depends on their internals.
  newest-pinned-crates:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - { crates: sled, used-by: indexer-store-raft }
          - { crates: openraft openraft-rt-tokio, used-by: indexer-store-raft }
          - { crates: prost prost-types, used-by: proto-api }
          - { crates: tokenizers bitcannon, used-by: scorer-prompt }
          - { crates: minijinja minijinja-contrib, used-by: scorer-prompt }
    env:
      CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Update to the newest releases
        run: |
          for crate in ${{ matrix.crates }}; do
            sed -Ei "/^$crate = /s/\"=?([0-9])/\">=\1/" Cargo.toml
            grep "^$crate = .*\">=" Cargo.toml
          done
          cargo update --recursive ${{ matrix.crates }}
      - run: cargo test -p ${{ matrix.used-by }}

  engines-and-advisories:
    # Has the Python 3.12 that the engines need.
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo install --locked --debug 'cargo-deny@^0.22'
      - name: Build KVAtlas, and leave the disk to the engines
        run: |
          cargo build --locked --release --bin kvatlas
          mv target/release/kvatlas "$RUNNER_TEMP/"
          cargo clean
      - run: loadtest/real_engines/releases/weekly.sh --kvatlas "$RUNNER_TEMP/kvatlas"
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: recordings
          path: |
            target/live/record
            !target/live/record/*/packages/**
          retention-days: 14
