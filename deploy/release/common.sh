# The names and steps that the scripts of a release share. docs/contributing/releasing.md explains them.
# shellcheck shell=bash disable=SC2034  # Each script uses only some of the variables.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

fail() {
  echo "$0: $*" >&2
  exit 1
}

# Arguments: a file, and the script that makes it.
require() {
  [ -f "$1" ] || fail "$1 is missing; run deploy/release/$2"
}

# Names the files of one architecture.
select_architecture() {
  architecture=$1
  case "$architecture" in
    x86_64) platform=linux/amd64 ;;
    aarch64) platform=linux/arm64 ;;
    *) fail "unknown architecture '$architecture'; expected x86_64 or aarch64" ;;
  esac

  wheel="$packages/kvatlas-$version-py3-none-${manylinux}_$architecture.whl"
  archive_name="kvatlas-$version-$architecture-linux"
  archive="$packages/$archive_name.tar.gz"
  image="localhost/kvatlas:$version-$architecture"
  image_file="$packages/kvatlas-image-$version-$architecture.tar.gz"
}

# Prints its one argument in lower case, which registries require and GitHub's names may lack.
image_repository() {
  [[ "$*" =~ ^[[:alnum:].:-]+(/[[:alnum:]._-]+)+$ ]] ||
    fail "the image's repository is '$*'; expected a name without a tag, such as REGISTRY/kvatlas"
  echo "${1,,}"
}

# Puts the wheel's program and its licences into a new folder.
unpack_program() {
  require "$wheel" wheel.sh
  python3 -m zipfile --extract "$wheel" "$scratch/wheel"

  install -D "$scratch"/wheel/*.data/scripts/kvatlas "$1/kvatlas"
  install -m 0644 "$scratch"/wheel/*.dist-info/licenses/* "$1"
}

# podman 4.3 fails on the compressed file.
load_image() {
  gunzip <"$image_file" | podman load --quiet
}

# Puts a Python with the build tools on the PATH.
use_build_tools() {
  local tools="$target/release-tools"
  [ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
  PATH="$tools/bin:$PATH"
  pip install --quiet --disable-pip-version-check --requirement deploy/release/requirements.txt
}

version="$(deploy/release/version.sh)"
# The oldest glibc that the program runs on, as wheels name it. check.sh has an image with that glibc.
manylinux=manylinux_2_28

target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
packages="$target/packages/$version"
licenses="$packages/THIRD-PARTY-LICENSES.txt"
client_wheel="$packages/kvatlas_client-$version-py3-none-any.whl"
chart="$packages/kvatlas-$version.tgz"
select_architecture "${ARCHITECTURE:-$(uname -m)}"

mkdir -p "$packages"
scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT
