# loadtest/nightly.sh explains the parts, and also runs on your own machine.
name: nightly

on:
  schedule:
    - cron: "41 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  nightly:
    strategy:
      fail-fast: false
      matrix:
        part: [raft, ingestors, learning, paths, properties, fuzz]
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

  failures:
    strategy:
      fail-fast: false
      matrix:
        part: [mixed, store-outage, lasting-fault, other-failures, interrupted-starts, upgrade]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      # The suite mounts small disks, and limits its processes in a cgroup of its own.
      KVATLAS_CHAOS_RUNNER: sudo systemd-run --quiet --scope -p Delegate=yes
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          # The upgrade begins with the last release's tag.
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update -qq && sudo apt-get install -qq -y libfaketime redis-server
      - run: loadtest/nightly.sh ${{ matrix.part }}
      - if: failure()
        run: sudo chown -R "$USER" target/nightly
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: logs-${{ matrix.part }}
          path: target/nightly/failures/**/*.log
          retention-days: 14

  clients:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: actions/setup-go@v7
        with: {go-version: "1.27", check-latest: true, cache: false}
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      - run: sudo apt-get update -qq && sudo apt-get install -qq -y nftables
      # The suite drops packets in a network namespace of its own, which needs a user namespace.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: loadtest/nightly.sh clients
