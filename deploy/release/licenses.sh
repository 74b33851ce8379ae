#!/usr/bin/env bash
# Writes the licences of the crates in the program. The list is the same for both architectures.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

python3 deploy/release/crate_licenses.py >"$scratch/licenses"
mv "$scratch/licenses" "$licenses"
echo "$licenses"
