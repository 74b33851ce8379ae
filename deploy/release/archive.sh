#!/usr/bin/env bash
# Packs the wheel's program into an archive for hosts without Python, with the manual, the chart,
# example configurations and the API definitions.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

contents=(
  ':(glob)*.md' docs .github/ISSUE_TEMPLATE
  deploy/{chart,compose.yaml,config,kubernetes,local/replicated.sh}
  proto/{golden,kvatlas,python,service-config.json}
  testdata/{envoy,vllm/model}
  Cargo.toml # The Python client takes its version from this file.
)

unpack_program "$scratch/$archive_name"
git ls-files -z "${contents[@]}" | xargs -0 cp --parents --target-directory "$scratch/$archive_name"
chmod -R u=rwX,go=rX "$scratch/$archive_name"

# Equal contents make equal archives.
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -C "$scratch" -c "$archive_name" |
  gzip -n >"$archive"
echo "$archive"
