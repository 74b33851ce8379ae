#!/bin/sh
# A RUSTC_WORKSPACE_WRAPPER that lints each crate of the workspace while it compiles it.
# `cargo clippy` would check every crate and all its dependencies a second time.
exec clippy-driver "$@" -D warnings
