# loadtest/nightly.sh explains the parts, and also runs on your own machine.
name: nightly

on:
  schedule:
    - cron: "41 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        part: [raft, ingestors, learning, paths, properties, fuzz, oldest-rust]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: cargo install --locked --debug 'cargo-fuzz@^0.13'
        if: matrix.part == 'fuzz'
      - run: loadtest/nightly.sh ${{ matrix.part }}
      # The inputs that crashed a fuzz target. The other parts print their seeds.
      - if: failure() && matrix.part == 'fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-inputs
          path: "*/*/fuzz/artifacts"
          retention-days: 14
