#!/usr/bin/env bash
# Prints the version of the workspace's Cargo.toml. Fails if a file that must repeat the version has
# another one, or if TAG is not that version's tag.
#
#   deploy/release/version.sh [TAG]
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

version="$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)"

refuse() {
  echo "Cargo.toml has the version $version, but $*" >&2
  exit 1
}

for field in version appVersion; do
  grep -qxF "$field: $version" deploy/chart/Chart.yaml ||
    refuse "deploy/chart/Chart.yaml has another $field; set it, and run deploy/kubernetes/render.sh"
done

if grep -rnE '(REGISTRY/|image: )kvatlas:[0-9]' docs deploy/kubernetes | grep -vwF "kvatlas:$version" >&2; then
  refuse "the lines above give the image another tag; edit the docs, and run deploy/kubernetes/render.sh"
fi

if [ $# -gt 0 ]; then
  [ "$1" = "v$version" ] || refuse "the tag is '$1'; use the tag v$version, or change the version"
  grep -qxF "## $version" CHANGELOG.md || refuse "CHANGELOG.md has no section '## $version'; write it"
fi

echo "$version"
