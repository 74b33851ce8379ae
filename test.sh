#!/usr/bin/env bash
# Installs what the tests need, runs all of them, and prints the time of each part.
#
#   ./test.sh             everything
#   ./test.sh --prepare   only what the tests need; prints the variables to set
#   ./test.sh --scripts   only the lints of Python, JavaScript and shell files
#   ./test.sh --alone     checks every crate by itself, with its own features only
#
# Needs a Rust toolchain with rustfmt and clippy. On Debian and its relatives, missing
# packages of the system are installed, with sudo where that asks for no password. All
# other tools go below target/. Uses cargo-nextest where it is installed.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

requirements=services/kvatlas/tests/peers/requirements.txt
peers="${CARGO_TARGET_DIR:-target}/peers"
linters="${CARGO_TARGET_DIR:-target}/linters"
tools="${CARGO_TARGET_DIR:-target}/tools"
# Debug information and incremental builds are of no use here, and take time and disk.
export CARGO_PROFILE_DEV_DEBUG="${CARGO_PROFILE_DEV_DEBUG:-0}" CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}"
# Property tests try the same cases everywhere. Another number tries others.
export PROPTEST_RNG_SEED="${PROPTEST_RNG_SEED:-1}"

current_section=""
section_began=0
section_times=""

# Ends the running part, and notes its time for the summary.
end_section() {
  if [ -n "$current_section" ]; then
    section_times+=$(printf '%6d s  %s' $((SECONDS - section_began)) "$current_section")$'\n'
  fi
  current_section=""
}

section() {
  end_section
  current_section=$*
  section_began=$SECONDS
  printf '\n=== %s\n' "$*"
}

# Runs at the exit, so a failed run has its times too.
print_times() {
  end_section
  printf '\n=== Times\n%s%6d s  in all\n' "$section_times" "$SECONDS" >&2
}
trap print_times EXIT

fail() {
  printf 'test.sh: %s\n' "$*" >&2
  exit 1
}

# Prints the Debian packages of the programs that are not there.
missing_packages() {
  command -v cc >/dev/null 2>&1 || echo build-essential
  command -v python3 >/dev/null 2>&1 || echo python3
  # ensurepip is what Debian leaves out of a Python without venv.
  python3 -c 'import ensurepip, venv' >/dev/null 2>&1 || echo python3-venv
  # The tests of the store on Redis start their own; REDIS_SERVER may name a Valkey.
  command -v "${REDIS_SERVER:-redis-server}" >/dev/null 2>&1 || echo redis-server
  command -v openssl >/dev/null 2>&1 || echo openssl
  command -v curl >/dev/null 2>&1 || echo curl
  [ -z "$(scripts sh)" ] || command -v shellcheck >/dev/null 2>&1 || echo shellcheck
  [ -z "$(scripts js)" ] || command -v npm >/dev/null 2>&1 || echo npm
  # The page for operators is tested in a browser.
  command -v chromedriver >/dev/null 2>&1 || echo chromium-driver
  # Tests send signals with the program; the shell's own would hide that it is missing.
  type -P kill >/dev/null || echo procps
}

install_packages() {
  local packages as_root=()
  mapfile -t packages < <(missing_packages)
  if [ "${#packages[@]}" -eq 0 ]; then
    return
  fi
  [ "$(id -u)" -eq 0 ] || as_root=(sudo -n)
  command -v apt-get >/dev/null 2>&1 && "${as_root[@]}" true 2>/dev/null ||
    fail "install what is missing; Debian calls it: ${packages[*]}"
  printf 'installing %s\n' "${packages[*]}"
  "${as_root[@]}" apt-get update -qq
  "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive \
    apt-get install -qq -y --no-install-recommends ca-certificates "${packages[@]}"
}

# Arguments: the folder, its requirements, and the modules that show that it works.
# A finished environment keeps a copy of what it was made from.
prepare_python() {
  if ! cmp -s "$2" "$1/made-from.txt" || ! "$1/bin/python" -c "import $3"; then
    rm -rf "$1"
    python3 -m venv "$1" || fail "no Python environment; install python3-venv"
    "$1/bin/python" -m pip install --quiet --disable-pip-version-check \
      --requirement "$2" || fail "the Python packages could not be installed"
    cp "$2" "$1/made-from.txt"
  fi
}

prepare_peers() {
  prepare_python "$peers" "$requirements" 'zmq, grpc'
  KVATLAS_PYTHON="$(cd "$peers" && pwd)/bin/python"
  export KVATLAS_PYTHON
}

# conda-forge has the program ready; compiling it takes minutes.
prepare_deny() {
  PATH="$PATH:$(mkdir -p "$tools" && cd "$tools" && pwd)/bin"
  command -v cargo-deny >/dev/null 2>&1 ||
    { command -v micromamba >/dev/null 2>&1 && rm -rf "$tools" &&
      micromamba create --quiet --yes --prefix "$tools" --channel conda-forge 'cargo-deny=0.19'; } ||
    cargo install --quiet --locked --debug --root "$tools" --version '^0.19' cargo-deny ||
    fail "cargo-deny could not be installed; put it on the PATH"
}

# Prints the files with this ending, except for those in lint/unchecked.txt.
scripts() {
  find . -type d \( -name target -o -name '.?*' -o -exec test -e '{}/CACHEDIR.TAG' -o -e '{}/pyvenv.cfg' \; \) -prune \
    -o -name "*.$1" -print | cut -c3- | { grep -vxFf lint/unchecked.txt || true; } | sort
}

lint_scripts() {
  local files folder
  mapfile -t files < <(scripts py)
  "$linters/bin/ruff" format --config lint/ruff.toml --no-cache --check "${files[@]}"
  "$linters/bin/ruff" check --config lint/ruff.toml --no-cache "${files[@]}"
  # Scripts import their neighbours by name, so each folder is a program of its own.
  for folder in $(dirname "${files[@]}" | sort -u); do
    printf '%s\n' "${files[@]}" | grep -x "$folder/[^/]*" |
      xargs "$linters/bin/mypy" --config-file lint/mypy.ini --cache-dir "$linters/cache/$folder"
  done
  scripts sh | xargs -r shellcheck
  mapfile -t files < <(scripts js)
  if [ "${#files[@]}" -gt 0 ]; then
    # The configuration lies beside the packages that it imports.
    cp lint/eslint.config.mjs "$linters"
    npm install --silent --prefix "$linters" eslint@9 @eslint/js@9 globals@16 typescript@5
    "$linters/node_modules/.bin/eslint" --config "$linters/eslint.config.mjs" "${files[@]}"
    # Only files with this comment are checked, so those that they import need no types.
    ! grep -Lx '// @ts-check' "${files[@]}" | grep . || fail "begin these files with // @ts-check"
    "$linters/node_modules/.bin/tsc" --allowJs --noEmit --strict --skipLibCheck --target es2022 --module es2022 "${files[@]}"
  fi
}

command -v cargo >/dev/null 2>&1 || fail "cargo is missing; install Rust 1.90 or newer, https://rustup.rs"

if [ "${1:-}" = --alone ]; then
  for package in $(cargo metadata --no-deps --format-version 1 | grep -o '"name":"[a-z0-9-]*","version"' | cut -d'"' -f4); do
    section "$package"
    cargo check --quiet --locked --package "$package"
  done
  exit 0
fi

section "Programs"
install_packages
for component in fmt clippy; do
  cargo "$component" --version || fail "cargo $component is missing; add the component with rustup"
done

section "Peers and linters in Python"
prepare_peers
prepare_python "$linters" lint/requirements.txt 'mypy, ruff'
printf 'KVATLAS_PYTHON=%s\n' "$KVATLAS_PYTHON"
if [ "${1:-}" = --prepare ]; then
  exit 0
fi

section "Scripts"
lint_scripts
if [ "${1:-}" = --scripts ]; then
  exit 0
fi

section "Dependencies"
prepare_deny
cargo deny --locked check --hide-inclusion-graph licenses bans sources

section "Format"
cargo fmt --all --check

section "Lints"
cargo clippy --workspace --all-targets --locked -- -D warnings

section "Building the tests"
cargo test --workspace --lib --bins --tests --locked --no-run --quiet

section "Tests"
# The program of this build, for the tests that would build one of their own.
KVATLAS_BINARY="${KVATLAS_BINARY:-$(cd "${CARGO_TARGET_DIR:-target}" && pwd)/debug/kvatlas}"
export KVATLAS_BINARY
if cargo nextest --version >/dev/null 2>&1; then
  # Tests of whole clusters mostly wait, so one more test than cores keeps the cores busy.
  export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(($(getconf _NPROCESSORS_ONLN) + 1))}"
  cargo nextest run --workspace --locked --no-fail-fast
else
  cargo test --workspace --lib --bins --tests --locked --no-fail-fast
fi

printf '\n=== All passed\n'
