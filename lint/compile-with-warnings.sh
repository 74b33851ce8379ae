#!/usr/bin/env bash
# Like compile-with-clippy.sh, but no lint is an error.
# Cargo tells builds apart by their wrapper's path, so a strict run never reuses what this one let pass.
LINT_FLAG=--cap-lints=warn exec "${BASH_SOURCE[0]%/*}/compile-with-clippy.sh" "$@"
