#!/usr/bin/env bash
# Checks what can change without a commit: the newest vLLM and SGLang on PyPI, and the advisories for our crates.
#
#   loadtest/real_engines/releases/weekly.sh [ARGUMENT...]
#
# Run it in the repository's root. The arguments, such as --kvatlas and --folder, go to
# `python3 -m loadtest.real_engines.releases` and to `python3 -m loadtest.real_engines.outcome`.
# Needs cargo-deny on the path. A part that fails does not stop the others.
set -euo pipefail

failed=()
cargo deny --locked check advisories || failed+=(advisories)
for engine in vllm sglang; do
  python3 -m loadtest.real_engines.releases "$engine" newest --show 50 "$@" || failed+=("$engine")
done
python3 -m loadtest.real_engines.outcome --vllm newest --seeds 1 2 3 "$@" || failed+=(outcome)

if [ "${#failed[@]}" -gt 0 ]; then
  echo "failed: ${failed[*]}. See \"Engine releases\" in loadtest/README.md." >&2
  exit 1
fi
echo "All passed"
