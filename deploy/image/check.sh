#!/usr/bin/env bash
# Builds the image from a program that is there already, and runs it as clusters do: not as root,
# on a read-only root file system. Needs podman and an image with a shell and glibc.
#
#   deploy/image/check.sh [IMAGE]      checks that image instead of building one
#
# BINARY, BASE and RUNTIME name another program, image and runtime of containers.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
binary="${BINARY:-target/release/kvatlas}"   # below this folder
base="${BASE:-docker.io/library/debian:trixie-slim}"
podman=(podman ${RUNTIME:+--runtime "$RUNTIME"})

command -v podman >/dev/null || { echo "skipped: podman is missing" >&2; exit 77; }

image="${1:-kvatlas-check}"
[ $# -gt 0 ] || podman build --pull=never --file deploy/image/Dockerfile --tag "$image" \
  --build-arg BUILDER="$base" --build-arg BASE="$base" --build-arg BINARY="$binary" .
user="$(podman image inspect --format '{{.Config.User}}' "$image")"
[ "$user" = 65532:0 ] || { echo "the image's user is $user, expected 65532:0" >&2; exit 1; }

run=("${podman[@]}" run --rm --read-only --read-only-tmpfs=false --cap-drop all --network none
  --ulimit nofile=20000:20000 --ulimit nproc=1000:1000)
"${run[@]}" "$image" --version | grep 'commit\|development build' | grep 'stored formats'
"${run[@]}" "$image" demo | tail -n 1

"${run[@]}" --detach --name kvatlas-check "$image" gateway --endpoint announced >/dev/null
trap '"${podman[@]}" rm --force --time 1 kvatlas-check >/dev/null' EXIT
SECONDS=0
until said="$("${podman[@]}" exec kvatlas-check kvatlas endpoints 2>&1)"; do
  ((SECONDS < 60)) || { echo "the gateway does not answer after 60 s: $said" >&2; exit 1; }
  sleep 0.1
done
echo "the image is right"
