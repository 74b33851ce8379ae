name: weekly

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

# The jobs run the newest Python packages and Go modules, so they get no secrets and save no cache.
permissions:
  contents: read

jobs:
  newest-grpc-go:
    # Has Go.
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - working-directory: proto/go
        run: |
          go mod tidy -diff
          go test ./...
          go get -u -t ./...
          go test ./...

  engines-and-advisories:
    # Has Rust, and the Python 3.12 that the engines need.
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: cargo install --locked --debug 'cargo-deny@^0.19'
      - name: Build KVAtlas, and leave the disk to the engines
        run: |
          cargo build --locked --release --bin kvatlas
          mv target/release/kvatlas "$RUNNER_TEMP/"
          cargo clean
      - run: loadtest/record/weekly.sh --kvatlas "$RUNNER_TEMP/kvatlas" --show 50
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: recordings
          path: |
            target/live/record
            !target/live/record/*/packages/**
          retention-days: 14
