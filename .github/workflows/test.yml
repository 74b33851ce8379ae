name: test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

env:
  # Pinned, because a newer clippy has new lints and every warning is an error.
  RUSTUP_TOOLCHAIN: 1.95.0

jobs:
  test:
    runs-on: ubuntu-24.04
    # Debian, because test.sh knows its names of packages.
    container: debian:12
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          apt-get update -qq && apt-get install -qq -y ca-certificates curl git
          curl --proto '=https' -fsS https://sh.rustup.rs |
            sh -s -- -y --profile minimal --default-toolchain "$RUSTUP_TOOLCHAIN" -c clippy,rustfmt
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - run: ./test.sh
      - run: ./test.sh --alone
      - name: Known vulnerabilities
        run: PATH="$PATH:$PWD/target/tools/bin" cargo deny check advisories
