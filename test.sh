#!/usr/bin/env bash
# Installs what the tests need, runs all of them, and prints the time of each part.
#
#   ./test.sh             everything
#   ./test.sh --quick     format, clippy, and the tests without whole processes, clusters or long simulations
#   ./test.sh --prepare   only what the tests need; prints the variables to set
#   ./test.sh --scripts   only the lints of Python, JavaScript and shell files
#   ./test.sh --alone     checks every crate by itself, without the features of tests
#
# Needs a Rust toolchain with rustfmt and clippy. A full run also needs Python 3.15, Go 1.27 and
# Node.js 26. On Debian and its relatives, the system packages that a mode needs are installed,
# with sudo where that asks for no password. All other tools go below target/.
#
# Rust's lints fail the run with CI's version of Rust, or with CI=true. Otherwise they only warn.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

target="$(mkdir -p "${CARGO_TARGET_DIR:-target}" && cd "${CARGO_TARGET_DIR:-target}" && pwd)"
peers="$target/peers"
linters="$target/linters"
tools="$target/tools"
PATH="$PATH:$tools/bin"

export KVATLAS_PYTHON="$peers/bin/python"
# The program of this build, for the tests that would build one of their own.
export KVATLAS_BINARY="${KVATLAS_BINARY:-$target/debug/kvatlas}"
# Tests of whole clusters mostly wait, so it takes four more tests than cores to keep the cores busy.
export NEXTEST_TEST_THREADS="${NEXTEST_TEST_THREADS:-$(($(getconf _NPROCESSORS_ONLN) + 4))}"
# By default nextest starts each test through a copy of itself, so that Ctrl-Z cannot race with the start.
export NEXTEST_DOUBLE_SPAWN=0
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
  [ -n "$section_times" ] || return 0
  printf '\n=== Times\n%s%6d s  in all\n' "$section_times" "$SECONDS" >&2
}
trap 'stop_background; print_times' EXIT

background=""
background_log="$target/test-background.log"

# Runs a function beside the following commands.
start_background() {
  # Job control gives the function a process group, so that all its processes can be stopped.
  set -m
  "$@" </dev/null >"$background_log" 2>&1 &
  background=$!
  set +m
}

# Waits for that function, prints its output, and fails if it has failed.
finish_background() {
  local status=0
  wait "$background" || status=$?
  background=""
  cat "$background_log"
  return "$status"
}

stop_background() {
  if [ -n "$background" ]; then
    kill -- "-$background" 2>/dev/null || true
    cat "$background_log"
  fi
}

fail() {
  printf 'test.sh: %s\n' "$*" >&2
  exit 1
}

# Arguments: the language, its oldest supported version, and its program.
require_version() {
  local found
  found="$("$3" --version 2>/dev/null | grep -om1 '[0-9][0-9.]*')" || fail "$3 is missing; install $1 $2 or newer"
  printf '%s\n' "$2" "$found" | sort --version-sort --check=quiet ||
    fail "$3 has version $found; install $1 $2 or newer"
}

# Debian's packages of these are too old.
require_interpreters() {
  require_version Python "$(<.python-version)" python3
  require_version Node.js 26 node
}

# Each of these three functions prints the Debian packages that a mode needs and the machine lacks.
missing_for_quick() {
  command -v cc >/dev/null 2>&1 || echo build-essential
  # Tests send signals with the program; the shell's own would hide that it is missing.
  type -P kill >/dev/null || echo procps
}

missing_for_scripts() {
  [ -z "$(scripts sh)" ] || command -v shellcheck >/dev/null 2>&1 || echo shellcheck
}

missing_for_all() {
  missing_for_quick
  missing_for_scripts
  # The tests of the store on Redis start their own; REDIS_SERVER may name a Valkey.
  command -v "${REDIS_SERVER:-redis-server}" >/dev/null 2>&1 || echo redis-server
  command -v openssl >/dev/null 2>&1 || echo openssl
  command -v curl >/dev/null 2>&1 || echo curl
  # The page for operators is tested in a browser.
  command -v chromedriver >/dev/null 2>&1 || echo chromium-driver
}

# Argument: one of the functions above.
install_packages() {
  local packages as_root=()
  mapfile -t packages < <("$1")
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
  local made_from
  made_from="$(python3 --version && cat "$2")"
  if ! cmp -s - "$1/made-from.txt" <<<"$made_from" || ! "$1/bin/python" -c "import $3"; then
    rm -rf "$1"
    python3 -m venv "$1" || fail "no Python environment; install Python's module venv"
    "$1/bin/python" -m pip install --quiet --no-compile --disable-pip-version-check \
      --requirement "$2" || fail "the Python packages could not be installed"
    echo "$made_from" >"$1/made-from.txt"
  fi
}

prepare_peers() {
  prepare_python "$peers" services/kvatlas/tests/peers/requirements.txt 'zmq, grpc'
}

prepare_linters() {
  prepare_python "$linters" lint/requirements.txt 'mypy, ruff'
}

# Arguments: the program, its package at conda-forge if any, and the command that installs it otherwise.
prepare_tool() {
  local program=$1 package=$2
  if command -v "$program" >/dev/null 2>&1; then
    return
  fi

  printf 'installing %s\n' "$program"
  rm -rf "${tools:?}/$program" "${tools:?}/bin/$program"
  mkdir -p "$tools/bin"
  if [ -n "$package" ] && command -v micromamba >/dev/null 2>&1 &&
    micromamba create --quiet --yes --prefix "$tools/$program" --channel conda-forge "$package"; then
    ln -sf "../$program/bin/$program" "$tools/bin/"
  else
    "${@:3}" || fail "$program could not be installed; put it on the PATH"
  fi
}

compile_tool() {
  cargo install --quiet --locked --debug --root "$tools" "$1"
}

# Debian has no package of Helm.
download_helm() {
  local platform checksum archive="$tools/helm.tar.gz"
  case "$(uname -sm)" in
    "Linux x86_64") platform=linux-amd64 checksum=97dbeb971be4ac4b27e3839976d9564c0fb35c6f3b1da89dd1e292d236af4096 ;;
    "Linux aarch64") platform=linux-arm64 checksum=1f8de130dfbd04de64978e7b852a7a547be1404956a366608276d2520b678670 ;;
    *) return 1 ;;
  esac

  curl --fail --silent --show-error --location --output "$archive" "https://get.helm.sh/helm-v4.2.0-$platform.tar.gz" &&
    sha256sum --check --quiet <<<"$checksum  $archive" &&
    tar -xzf "$archive" -C "$tools/bin" --strip-components=1 "$platform/helm"
}

# Debian has no package of actionlint.
download_actionlint() {
  local platform checksum archive="$tools/actionlint.tar.gz"
  case "$(uname -sm)" in
    "Linux x86_64") platform=linux_amd64 checksum=8aca8db96f1b94770f1b0d72b6dddcb1ebb8123cb3712530b08cc387b349a3d8 ;;
    "Linux aarch64") platform=linux_arm64 checksum=325e971b6ba9bfa504672e29be93c24981eeb1c07576d730e9f7c8805afff0c6 ;;
    *) return 1 ;;
  esac

  curl --fail --silent --show-error --location --output "$archive" \
    "https://github.com/rhysd/actionlint/releases/download/v1.7.12/actionlint_1.7.12_$platform.tar.gz" &&
    sha256sum --check --quiet <<<"$checksum  $archive" &&
    tar -xzf "$archive" -C "$tools/bin" actionlint
}

# Installing Debian's package would also start a Prometheus. From Debian 13 on, promtool has its own.
unpack_promtool() (
  local folder="$tools/promtool"
  # With package lists of its own, apt needs no root.
  local apt=(apt-get -qq -o "Dir::State::lists=$folder/lists" -o "Dir::Cache=$folder")

  mkdir -p "$folder/lists/partial" && cd "$folder" &&
    "${apt[@]}" update &&
    { "${apt[@]}" download promtool 2>/dev/null || "${apt[@]}" download prometheus; } &&
    dpkg --extract ./*.deb . &&
    cp usr/bin/promtool "$tools/bin/" &&
    rm -rf "$folder"
)

# The package is that of buf's own makers.
install_buf() {
  npm install --silent --prefix "$tools/buf" @bufbuild/buf@1.76 &&
    ln -sf ../buf/node_modules/.bin/buf "$tools/bin/"
}

# Sets lint_flag for clippy, and linting_compiler for builds that lint.
choose_lint_level() {
  local ci_version version
  ci_version="$(sed -n 's/^ *RUSTUP_TOOLCHAIN: //p' .github/workflows/test.yml)"
  version="$(rustc --version | cut -d' ' -f2)"

  if [ "${CI:-}" = true ] || [ "$version" = "$ci_version" ]; then
    lint_flag=--deny=warnings
    linting_compiler="$PWD/lint/compile-with-clippy.sh"
  else
    printf 'Lints only warn, because this is Rust %s and CI has %s. CI=true makes them errors.\n' "$version" "$ci_version"
    # The cap also covers the lints that clippy or Cargo.toml deny.
    lint_flag=--cap-lints=warn
    linting_compiler="$PWD/lint/compile-with-warnings.sh"
  fi
}

# The argument goes to install_packages.
prepare_programs() {
  section "Programs"
  install_packages "$1"
  for component in fmt clippy; do
    cargo "$component" --version || fail "cargo $component is missing; add the component with rustup"
  done
  choose_lint_level
}

prepare_nextest() {
  prepare_tool cargo-nextest cargo-nextest=0.9 compile_tool 'cargo-nextest@^0.9.155'
}

prepare_tools() {
  prepare_peers
  prepare_linters
  prepare_tool helm kubernetes-helm=4.2 download_helm
  prepare_tool promtool "" unpack_promtool
  prepare_tool buf "" install_buf
  prepare_tool actionlint actionlint=1.7 download_actionlint
  prepare_tool cargo-deny 'cargo-deny>=0.19' compile_tool 'cargo-deny@^0.22'
  proto/go/tools.sh install
}

# Prints the files with this ending, except for those in lint/unchecked.txt.
scripts() {
  find . -type d \( -name target -o -name '.?*' -o -exec test -e '{}/CACHEDIR.TAG' -o -e '{}/pyvenv.cfg' \; \) -prune \
    -o -name "*.$1" -print | cut -c3- | { grep -vxFf <(grep -v '^#' lint/unchecked.txt) || true; } | sort
}

# Argument: a folder. lint/ruff.toml has the reasons for the older versions. mypy cannot check for 3.9.
oldest_python() {
  case "$1" in
    loadtest/harness | loadtest/real_engines/* | loadtest/benchmarks/interfaces) echo 3.12 ;;
    proto/python/* | testdata/*) echo 3.12 ;;
    *) cat .python-version ;;
  esac
}

# Outside the package loadtest, scripts import their neighbours by name, so each folder is a program of its own.
check_python_types() {
  local file folder version program files
  local -A programs
  for file; do
    folder="$(dirname "$file")"
    version="$(oldest_python "$folder")"
    [[ $folder != loadtest/* ]] || folder=loadtest
    programs["$version $folder"]+="$file "
  done

  for program in "${!programs[@]}"; do
    read -ra files <<<"${programs[$program]}"
    "$linters/bin/mypy" --config-file lint/mypy.ini --cache-dir "$linters/cache" \
      --python-version "${program%% *}" "${files[@]}"
  done
}

lint_scripts() {
  local files
  mapfile -t files < <(scripts py)
  "$linters/bin/ruff" format --config lint/ruff.toml --no-cache --check "${files[@]}"
  "$linters/bin/ruff" check --config lint/ruff.toml --no-cache "${files[@]}"
  check_python_types "${files[@]}"
  scripts sh | xargs -r shellcheck
  mapfile -t files < <(scripts js)
  if [ "${#files[@]}" -gt 0 ]; then
    # The configuration lies beside the packages that it imports.
    cp lint/eslint.config.mjs "$linters"
    npm install --silent --prefix "$linters" eslint@10 @eslint/js@10 globals@17 typescript@7
    "$linters/node_modules/.bin/eslint" --config "$linters/eslint.config.mjs" "${files[@]}" loadtest/suites/clients/*.mjs
    # Only files with this comment are checked, so those that they import need no types.
    ! grep -Lx '// @ts-check' "${files[@]}" | grep . || fail "begin these files with // @ts-check"
    "$linters/node_modules/.bin/tsc" --allowJs --noEmit --strict --skipLibCheck --target esnext --module esnext "${files[@]}"
  fi
}

lint_rust() {
  cargo fmt --all --check
  if [ "${RUSTC_WORKSPACE_WRAPPER:-}" != "$linting_compiler" ]; then
    cargo clippy --workspace --all-targets --locked --quiet -- "$lint_flag"
  fi
}

lint_protos() {
  buf lint proto
  buf breaking proto --against proto/golden/released.binpb
}

lint_all() {
  lint_rust
  lint_protos
  lint_scripts
  proto/go/tools.sh lint
  actionlint .github/workflows/*.yml
  cargo deny --locked check --hide-inclusion-graph licenses bans sources
}

# Arguments go to cargo. With the list of test programs, the tests need no lock that clippy holds.
build_tests() {
  section "Building the tests"
  cargo nextest list --workspace "$@" --tests --locked --cargo-quiet \
    --list-type binaries-only --message-format json >"$target/test-programs.json"
}

# The lints have compiled the module's dependencies, in CPU time that the other tests left over.
test_go() {
  section "Go tests"
  proto/go/tools.sh test
}

test_alerts() {
  section "The alerts' unit tests"
  python3 -m loadtest.suites.alerts unit-tests
}

# Arguments: a profile of .config/nextest.toml, the function that lints while the tests wait, and
# any functions with tests that follow both.
test_and_lint() {
  local failed=() further
  section "Tests, with lints beside them"
  start_background "$2"
  renice -n 19 -g "$background" >/dev/null || true
  cargo nextest run --profile "$1" --binaries-metadata "$target/test-programs.json" || failed+=(tests)

  section "The rest of the lints"
  finish_background || failed+=(lints)
  for further in "${@:3}"; do
    "$further" || failed+=("$current_section")
  done
  [ "${#failed[@]}" -eq 0 ] || fail "failed: ${failed[*]}"
  printf '\n=== All passed\n'
}

command -v cargo >/dev/null 2>&1 || fail "cargo is missing; install Rust 1.100 or newer, https://rustup.rs"

case "$*" in
  "")
    require_interpreters
    prepare_programs missing_for_all
    # Without a developer's build to reuse, as in CI, one pass compiles and lints each crate.
    if ! compgen -G "$target/debug/incremental/*" >/dev/null; then
      export CARGO_INCREMENTAL="${CARGO_INCREMENTAL:-0}" RUSTC_WORKSPACE_WRAPPER="$linting_compiler"
      export CARGO_PROFILE_DEV_CODEGEN_UNITS=1
    fi
    prepare_nextest
    start_background prepare_tools
    build_tests --examples
    finish_background
    test_and_lint default lint_all test_go test_alerts
    ;;
  --quick)
    prepare_programs missing_for_quick
    prepare_nextest
    build_tests --exclude 'loadtest-*'
    test_and_lint quick lint_rust
    ;;
  --prepare)
    require_interpreters
    prepare_programs missing_for_all
    prepare_nextest
    prepare_tools
    printf 'KVATLAS_PYTHON=%s\nPATH=%s\n' "$KVATLAS_PYTHON" "$PATH"
    ;;
  --scripts)
    section "Scripts"
    require_interpreters
    install_packages missing_for_scripts
    prepare_linters
    lint_scripts
    ;;
  --alone)
    for package in $(cargo metadata --no-deps --format-version 1 | grep -o '"name":"[a-z0-9-]*","version"' | cut -d'"' -f4); do
      section "$package"
      cargo check --quiet --locked --package "$package"
    done
    ;;
  --help | -h)
    sed -n '2,/^set /s/^# \{0,1\}//p' test.sh
    ;;
  *)
    fail "unknown arguments: $*; expected none, or one of --quick, --prepare, --scripts and --alone"
    ;;
esac
