#!/usr/bin/env bash
# A RUSTC_WORKSPACE_WRAPPER that lints each crate of the workspace while it compiles it.
# `cargo clippy` would check every crate and all its dependencies a second time.
# It needs bash: dash drops variables with a hyphen in their name, such as CARGO_BIN_EXE_loadtest-bench.
exec clippy-driver "$@" -D warnings
