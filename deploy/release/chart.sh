#!/usr/bin/env bash
# Packages the Helm chart, with the repository of the release's image as its default.
#
#   deploy/release/chart.sh REGISTRY/kvatlas

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

repository="$(image_repository "$@")"

cp -r deploy/chart "$scratch/kvatlas"
cp LICENSE "$scratch/kvatlas"
sed -i "s|^  repository: \"\".*|  repository: $repository|" "$scratch/kvatlas/values.yaml"

helm template "$scratch/kvatlas" --set modelServers.matchLabels.app=engine >"$scratch/manifests"
grep -qF "image: $repository:$version" "$scratch/manifests" ||
  fail "the chart does not run $repository:$version; check the section 'image' of its values.yaml"

helm package "$scratch/kvatlas" --destination "$packages"
