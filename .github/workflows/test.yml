name: test

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

env:
  # Pinned, because a newer clippy has new lints and every warning is an error. test.sh reads this line.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  test:
    runs-on: ubuntu-24.04
    # Debian, because test.sh knows its names of packages. setup-python has no builds for Debian.
    container: python:3.15-slim-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          apt-get update -qq && apt-get install -qq -y ca-certificates curl git zstd
          curl --proto '=https' -fsS https://sh.rustup.rs |
            sh -s -- -y --profile minimal --default-toolchain "$RUSTUP_TOOLCHAIN" -c clippy,rustfmt
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", check-latest: true, cache: false}
      # Node.js links against this library.
      - run: apt-get install -qq -y libatomic1
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      # Keeps compiled dependencies until the toolchain or the lock file changes.
      - uses: Swatinem/rust-cache@v2
        with:
          cache-on-failure: true
      # Caches are saved in reverse order, so the tools are saved before rust-cache prunes target/.
      - uses: actions/cache@v6
        with:
          path: target/tools
          key: tools-${{ runner.arch }}-${{ hashFiles('test.sh', 'proto/go/tools.sh', 'proto/go/go.mod') }}
      - run: ./test.sh
      - uses: actions/cache@v6
        with:
          path: |
            ~/go/pkg/mod
            ~/.cache/go-build
          key: llm-d-${{ runner.arch }}-${{ hashFiles('router/llm-d/go.*', 'router/llm-d/test.sh') }}
      - run: GOCACHE="$HOME/.cache/go-build" router/llm-d/test.sh
      - run: ./test.sh --alone
      - name: Memory order of the index
        run: RUSTFLAGS='--cfg kvatlas_loom' cargo test --locked -p scorer-index --lib --target-dir target/loom loom_tests
      - name: Links in doc comments
        env:
          RUSTDOCFLAGS: -D rustdoc::broken_intra_doc_links
        run: cargo doc --locked --workspace --no-deps --document-private-items
      - name: Known vulnerabilities
        run: PATH="$PATH:$PWD/target/tools/bin" cargo deny check advisories
