#!/usr/bin/env bash
# Installs the wheels, the archive and the image of one architecture as a user would, in containers
# without a network. Runs both demos and the README's calls of Score, and checks the manual's links.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

# The oldest supported Python, and the oldest supported glibc.
python_image=docker.io/library/python:3.9-slim
bare_image=docker.io/library/debian:10-slim
grpcurl_image=docker.io/fullstorydev/grpcurl:v1.9.3

container="kvatlas-release-$$"
trap 'podman rm --force --ignore --time 0 "$container" >/dev/null; rm -rf "$scratch"' EXIT

inside() {
  podman exec "$container" "$@"
}

# Arguments: an image, and the programs that it must lack.
start_container() {
  local program
  podman run --detach --replace --stop-timeout 0 --name "$container" --platform "$platform" --network none \
    --volume "$packages:/packages:ro" --workdir /tmp --env PIP_ROOT_USER_ACTION=ignore "$1" sleep infinity >/dev/null

  for program in "${@:2}"; do
    if inside sh -c "command -v $program"; then
      fail "$1 has $program; expected an image without it"
    fi
  done
}

check_installed_files() {
  podman cp "$container:/usr/local/bin/kvatlas" "$scratch/installed"
  cmp "$scratch/installed" "$scratch/expected/kvatlas" || fail "the program is not the wheel's; pack it again"

  podman cp "$container:$1/$(basename "$licenses")" "$scratch/installed"
  cmp "$scratch/installed" "$licenses" || fail "the list of licences is outdated; pack it again"
}

# Leaves the demo of the index service running.
run_demos() {
  local printed deadline
  printed="$(inside kvatlas --version)"
  [[ "$printed" == "kvatlas $version (commit "* ]] || fail "the program is '$printed'; expected $version and a commit"

  inside kvatlas demo | tail -n 1

  podman exec --detach "$container" sh -c 'kvatlas demo --replicated --serve >demo.log 2>&1; touch ended' >/dev/null
  deadline=$((SECONDS + 300))
  until inside grep -qs 'All processes run again' demo.log; do
    if inside test -e ended || ((SECONDS > deadline)); then
      fail "the replicated demo does not serve: $(inside cat demo.log)"
    fi
    sleep 2
  done
}

# Arguments: how a command in the README begins, and the command that takes the place of that beginning.
run_from_readme() {
  local command
  command="$(sed -n "\|^$1 |,/^\`\`\`/p" README.md | sed '$d')"
  [ -n "$command" ] || fail "README.md has no command that begins with '$1'"

  bash -c "\"\$@\" ${command#"$1"}" readme "${@:2}"
}

score_with_python() {
  local answer
  answer="$(run_from_readme 'PYTHONPATH=proto/python' podman exec "$container")"
  [[ "$answer" == *" 32 exact"*" 16 exact" ]] || fail "Python printed '$answer'; expected 32 and 16 exact tokens"
  echo "$answer"
}

score_with_grpcurl() {
  local answer
  answer="$(run_from_readme grpcurl podman run --rm --network "container:$container" "$grpcurl_image")"
  [[ "$answer" == *'"reusableTokens": 32,'*'"reusableTokens": 16,'* ]] ||
    fail "grpcurl printed '$answer'; expected 32 and 16 reusable tokens"
  grep reusableTokens <<<"$answer"
}

check_manual() {
  echo "=== The manual in the archive"
  python3 deploy/release/links.py check "$scratch/$archive_name" ||
    fail "the archive's manual has dead links; correct them, and run archive.sh again"
}

# This runs on the host, because pip downloads the build backend.
check_client_source() {
  echo "=== The client's source in the archive"
  use_build_tools
  pip wheel --quiet --no-deps --wheel-dir "$scratch" "$scratch/$archive_name/proto/python" ||
    fail "the archive's proto/python does not build; add the missing file to archive.sh"
}

check_wheels() {
  echo "=== The wheel, without a compiler"
  start_container "$python_image" cc gcc cargo
  inside python3 -m pip install --quiet --no-index --find-links /packages kvatlas
  check_installed_files "$(inside sh -c 'echo /usr/local/lib/*/*/kvatlas-*.dist-info/licenses')"
  run_demos
  score_with_python

  echo "=== The client's wheel"
  inside python3 -m pip uninstall --quiet --yes kvatlas
  inside python3 -m pip install --quiet --no-index --find-links /packages kvatlas-client
  score_with_python
}

check_archive() {
  echo "=== The archive, without Python"
  start_container "$bare_image" python python3 cc
  inside getconf GNU_LIBC_VERSION
  inside tar -xzf "/packages/$(basename "$archive")"
  inside cp "$archive_name/kvatlas" /usr/local/bin
  check_installed_files "/tmp/$archive_name"
  run_demos
  score_with_grpcurl
}

check_image() {
  echo "=== The image"
  load_image
  podman create --replace --name "$container" "$image" >/dev/null
  check_installed_files /usr/share/doc/kvatlas
  deploy/image/check.sh "$image"
}

require "$client_wheel" client.sh
require "$archive" archive.sh
require "$image_file" image.sh
unpack_program "$scratch/expected"
tar -xzf "$archive" -C "$scratch"

check_manual
check_client_source
check_wheels
check_archive
check_image
echo "=== The packages for $architecture work"
