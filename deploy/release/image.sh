#!/usr/bin/env bash
# Builds the image around the wheel's program, and saves it as a file for `podman load` or `docker load`.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

unpack_program "$scratch/context"
podman build --platform "$platform" --file deploy/image/Dockerfile --tag "$image" \
  --build-arg BINARY=kvatlas --build-arg BUILDER=docker.io/library/debian:trixie-slim \
  --label "org.opencontainers.image.version=$version" "$scratch/context"

podman save "$image" | gzip -n >"$image_file"
echo "$image_file"
