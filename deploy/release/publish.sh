#!/usr/bin/env bash
# Pushes the images of both architectures under one name, pushes the chart to REGISTRY/charts/kvatlas,
# and makes a draft of the GitHub release with all files. podman, helm and gh must be logged in. No
# other script uploads anything.
#
#   deploy/release/publish.sh REGISTRY/kvatlas

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

repository="$(image_repository "$@")"
# Helm appends the chart's name and version, so directly in REGISTRY the chart would replace the image.
charts="oci://${repository%/*}/charts"
tag="v$version"

require "$licenses" licenses.sh
require "$client_wheel" client.sh
require "$chart" chart.sh
require "$packages/SHA256SUMS" checksums.sh
(cd "$packages" && sha256sum --check --quiet SHA256SUMS)

# A second run may replace a draft, but not the files and the image that users have.
is_draft="$(gh release list --limit 1000 --json tagName,isDraft --jq ".[] | select(.tagName == \"$tag\") | .isDraft")"
[[ "$is_draft" != *false* ]] || fail "the release $tag is published already; release a new version instead"

images=()
for each in x86_64 aarch64; do
  select_architecture "$each"
  require "$wheel" wheel.sh
  require "$archive" archive.sh
  require "$image_file" image.sh

  load_image
  images+=("containers-storage:$image")
done

manifest="localhost/kvatlas-manifest:$$"
podman manifest create "$manifest" "${images[@]}"
podman manifest push --all --rm "$manifest" "docker://$repository:$version"
helm push "$chart" "$charts"

# The notes are this version's section of the changelog. Its links must work outside the repository.
url="$(gh repo view --json url --jq .url)"
awk -v version="$version" '/^## / { wanted = ($2 == version); next } wanted' CHANGELOG.md |
  sed -e "s|](docs/|]($url/blob/$tag/docs/|g" -e "s|](#|]($url/blob/$tag/CHANGELOG.md#|g" >"$scratch/notes.md"
printf '\nThe container image is %s, and the Helm chart is %s.\n' \
  "\`$repository:$version\`" "\`$charts/kvatlas --version $version\`" >>"$scratch/notes.md"

[ -z "$is_draft" ] || gh release delete "$tag" --yes
gh release create "$tag" --draft --verify-tag --title "KVAtlas $version" --notes-file "$scratch/notes.md" "$packages"/*
