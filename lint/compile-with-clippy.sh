#!/usr/bin/env bash
# A RUSTC_WORKSPACE_WRAPPER that lints each crate of the workspace while it compiles it.
# `cargo clippy` would check every crate and all its dependencies a second time.
# It needs bash: dash drops variables with a hyphen in their name, such as CARGO_BIN_EXE_loadtest-chaos.

flags=("${LINT_FLAG:---deny=warnings}")

# Tests start thousands of processes. At a fixed address, these need not relocate themselves first.
if [[ $OSTYPE == linux* ]]; then
  flags+=(-C relocation-model=static)
fi

# Optimizing a crate's own test programs would take longer than they run.
if [[ " $* " == *" --test "* ]]; then
  flags+=(-C opt-level=0)
fi

# Whether all of this code is compiled once more with its unit tests.
is_linted_with_tests() {
  [[ " $* " != *" --test "* && " $* " =~ /src/(lib|main)\.rs\  ]] &&
    ! grep -q '^test = false' "$CARGO_MANIFEST_DIR/Cargo.toml" &&
    ! grep -rqE 'cfg.*not\(.*\btest\b' "$CARGO_MANIFEST_DIR/src"
}

if is_linted_with_tests "$@"; then
  exec "$@" "${flags[@]}"
fi
exec clippy-driver "$@" "${flags[@]}"
