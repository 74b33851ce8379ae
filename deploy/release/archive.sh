#!/usr/bin/env bash
# Packs the wheel's program into an archive for hosts without Python, with the manual, the chart,
# example configurations, the API definitions, and every file that the manual links to.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

contents=(
  ':(glob)*.md' docs .github/ISSUE_TEMPLATE
  deploy/{chart,compose.yaml,config,kubernetes,local/replicated.sh}
  proto/{go,golden,kvatlas,python,service-config.json}
  testdata/{envoy,vllm/model}
  Cargo.toml # The Python client takes its version from this file.
)

mkdir "$scratch/$archive_name"
git ls-files "${contents[@]}" | python3 deploy/release/links.py follow |
  xargs -d '\n' cp --parents --target-directory "$scratch/$archive_name"
unpack_program "$scratch/$archive_name"
chmod -R u=rwX,go=rX "$scratch/$archive_name"

# Equal contents make equal archives.
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -C "$scratch" -c "$archive_name" |
  gzip -n >"$archive"
echo "$archive"
