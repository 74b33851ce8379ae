#!/usr/bin/env bash
# Runs the searches that take too long for ./test.sh, with other seeds every day.
#
#   loadtest/nightly.sh [PART...]
#
#   raft, ingestors, paths   that simulation, for KVATLAS_MINUTES (default 60)
#   learning                 the simulation of learning, with 5,000 seeds
#   properties               ./test.sh --quick with one property seed after another, for KVATLAS_MINUTES
#   fuzz                     each fuzz target for KVATLAS_FUZZ_SECONDS (default 600); needs cargo-fuzz
#   mixed, store-outage,     that scenario of the failure suite on Raft and Redis, for KVATLAS_MINUTES
#   lasting-fault
#   other-failures           the other scenarios that ./test.sh leaves out, in turn, for KVATLAS_MINUTES
#   interrupted-starts       fails every file operation of every start, restore and recovery, once
#   upgrade                  rolling upgrades and rollbacks, for KVATLAS_MINUTES, from the git revision
#                            KVATLAS_PREVIOUS_RELEASE (default: the last release)
#   clients                  the client suite, once
#
# Without arguments, all parts run. A part that fails does not stop the others.
# KVATLAS_FIRST_SEED sets the first seed, to repeat another day's run.
# KVATLAS_CHAOS_RUNNER is a command that starts the failure suite with the right to mount and to create
# cgroups, such as sudo. A scenario that the machine cannot run is skipped, or fails with CI=true.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

all_parts=(raft ingestors learning paths properties fuzz)
all_parts+=(mixed store-outage lasting-fault other-failures interrupted-starts upgrade clients)
fuzz_crates=(indexer/ingest/fuzz scorer/prompt/fuzz)
seeds_per_day=100000

# Each is SCENARIO/BACKEND.
other_failures=(
  {api-server,clock-jump,cpu-limit,lagging-scorer,late-dns,overload,slow-process,store-full}/{raft,redis}
  {disk-full,new-certificates,reused-addresses,slow-disks}/raft
  {churn,disk-full}/standalone
  store-lost/{redis,redis-everysec}
  planned-failover/{redis-sentinel,redis-cluster}
)
chaos_skipped_status=77

day=$(($(date +%s) / 86400))
first_seed="${KVATLAS_FIRST_SEED:-$((day * seeds_per_day))}"
export KVATLAS_MINUTES="${KVATLAS_MINUTES:-60}"
fuzz_seconds="${KVATLAS_FUZZ_SECONDS:-600}"
target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"
is_ci="${CI:-}"
read -ra chaos_runner <<<"${KVATLAS_CHAOS_RUNNER:-}"
previous_target="$target/nightly/previous-target"

failed=()
skipped=()

refuse() {
  echo "$0: $*" >&2
  exit 2
}

# Arguments: the seeds, and what selects the simulation for `cargo test`.
simulate() {
  local log="$target/nightly/simulation.log"
  KVATLAS_SEEDS=$1 cargo test --locked "${@:2}" -- --ignored --nocapture | tee "$log" || return

  # cargo also succeeds if a renamed test matches no filter.
  if ! grep -q '^test result: ok\. [1-9]' "$log"; then
    echo "no test matches: ${*:2}" >&2
    return 1
  fi
}

# Ends at the first failure, because proptest would repeat the failed case with every later seed.
try_property_seeds() {
  local seed=$first_seed end=$((SECONDS + 60 * KVATLAS_MINUTES))
  while true; do
    echo "=== PROPTEST_RNG_SEED=$seed ./test.sh --quick"
    PROPTEST_RNG_SEED=$seed ./test.sh --quick || return
    ((SECONDS < end)) || return 0
    seed=$((seed + 1))
  done
}

# Arguments: a fuzz crate, and one of its targets.
fuzz_target() {
  local found="$target/nightly/corpus/$2" committed="$PWD/$1/corpus/$2"
  mkdir -p "$found"
  # A target without inputs of its own starts from those of its crate's other targets.
  [ -d "$committed" ] || committed="$PWD/$1/corpus"

  # libFuzzer writes only to the first corpus, so the checkout stays clean.
  # A stable compiler takes the sanitizer's flags only with RUSTC_BOOTSTRAP.
  RUSTC_BOOTSTRAP=1 cargo fuzz run --fuzz-dir "$1" "$2" "$found" "$committed" -- \
    -max_total_time="$fuzz_seconds" -max_len=4096 -rss_limit_mb=1024
}

fuzz() {
  local crate names name
  for crate in "${fuzz_crates[@]}"; do
    if ! names="$(cargo fuzz list --fuzz-dir "$crate")" || [ -z "$names" ]; then
      echo "no fuzz targets found in $crate; run cargo install --locked cargo-fuzz" >&2
      return 1
    fi

    for name in $names; do
      echo "=== Fuzz target $name"
      fuzz_target "$crate" "$name" || failed+=("fuzz/$name")
    done
  done
}

build_failure_suite() {
  mkdir -p "$target/nightly/failures"
  cargo build --locked --release -p kvatlas -p loadtest-chaos
}

# Arguments: SCENARIO/BACKEND, and the seed. The logs of a violation stay in target/nightly/failures.
play_failure() {
  local command=("$target/release/loadtest-chaos" "${1%/*}" --backend "${1#*/}" --seed "$2")
  [ "${1%/*}" != upgrade ] || command+=(--other-release "$previous_target/release/kvatlas")

  echo "=== ${command[*]}"
  "${chaos_runner[@]}" env TMPDIR="$target/nightly/failures" "${command[@]}"
}

# Plays the arguments in turn, with a new seed for each round. A scenario that fails or is skipped gets no
# further round. The first scenario depends on the day, so that short runs do not all leave out the same ones.
play_failures() {
  build_failure_suite || return

  local first=$((first_seed / seeds_per_day % $#))
  local round=("${@:first+1}" "${@:1:first}") passed scenario status
  local seed=$first_seed end=$((SECONDS + 60 * KVATLAS_MINUTES))

  while [ "${#round[@]}" -gt 0 ]; do
    passed=()
    for scenario in "${round[@]}"; do
      ((SECONDS < end)) || return 0

      status=0
      play_failure "$scenario" "$seed" || status=$?
      if [ "$status" -eq 0 ]; then
        passed+=("$scenario")
      elif [ "$status" -eq "$chaos_skipped_status" ] && [ "$is_ci" != true ]; then
        skipped+=("$scenario")
      else
        failed+=("$scenario/$seed")
      fi
    done
    round=("${passed[@]}")
    seed=$((seed + 1))
  done
}

# Without a tag, the commit that set the version stands for the release.
find_previous_release() {
  git describe --tags --abbrev=0 --match 'v[0-9]*' HEAD^ 2>/dev/null ||
    git log -1 --format=%H -G'^version = ' HEAD^ -- Cargo.toml
}

build_previous_release() {
  local source="$target/nightly/previous-source" revision="${KVATLAS_PREVIOUS_RELEASE:-}"
  if [ -z "$revision" ] && ! revision="$(find_previous_release)"; then
    echo "no earlier release found; run git fetch --unshallow --tags, or set KVATLAS_PREVIOUS_RELEASE to a commit" >&2
    return 1
  fi

  echo "=== The previous release is $(git log -1 --format='%h, %s' "$revision")"

  # With the times of an older commit, cargo would take the files for unchanged.
  rm -rf "$source" && mkdir "$source" &&
    git archive "$revision" | tar -x --touch -C "$source" &&
    (cd "$source" && cargo build --locked --release -p kvatlas --target-dir "$previous_target")
}

try_clients() {
  ./test.sh --prepare &&
    cargo build --locked -p kvatlas -p loadtest-engines &&
    "$target/peers/bin/python" -m loadtest.suites.clients \
      --kvatlas "$target/debug/kvatlas" --simulator "$target/debug/loadtest-engine-sim"
}

run_part() {
  case "$1" in
    raft) simulate "$first_seed.." -p indexer-store-raft --lib many_seeds ;;
    ingestors) simulate "$first_seed.." -p indexer-ingest --lib many_seeds ;;
    learning) simulate "$first_seed..$((first_seed + 5000))" -p indexer-ingest --lib many_fleets_learn ;;
    paths) simulate "$first_seed.." --release -p router-gateway --test paths many_seeds ;;
    properties) try_property_seeds ;;
    fuzz) fuzz ;;
    mixed) play_failures mixed/{raft,redis,standalone} ;;
    store-outage | lasting-fault) play_failures "$1"/{raft,redis} ;;
    other-failures) play_failures "${other_failures[@]}" ;;
    interrupted-starts) build_failure_suite && play_failure "$1/raft" "$first_seed" ;;
    upgrade) build_previous_release && play_failures upgrade/{raft,redis} ;;
    clients) try_clients ;;
  esac
}

if [[ "$*" = --help || "$*" = -h ]]; then
  sed -n '2,/^set /s/^# \{0,1\}//p' loadtest/nightly.sh
  exit
fi

[ $# -gt 0 ] || set -- "${all_parts[@]}"
for part in "$@"; do
  printf '%s\n' "${all_parts[@]}" | grep -xF -e "$part" >/dev/null || refuse "unknown part '$part'; expected ${all_parts[*]}"
done
for number in "$first_seed" "$KVATLAS_MINUTES" "$fuzz_seconds"; do
  [[ "$number" =~ ^[1-9][0-9]*$ ]] ||
    refuse "KVATLAS_FIRST_SEED, KVATLAS_MINUTES or KVATLAS_FUZZ_SECONDS is '$number'; expected a number from 1 on"
done

mkdir -p "$target/nightly"
for part in "$@"; do
  echo "=== KVATLAS_FIRST_SEED=$first_seed loadtest/nightly.sh $part"
  run_part "$part" || failed+=("$part")
done

if [ "${#skipped[@]}" -gt 0 ]; then
  echo "skipped, because this machine cannot run them: ${skipped[*]}" >&2
fi
if [ "${#failed[@]}" -gt 0 ]; then
  echo "failed: ${failed[*]}. docs/contributing/testing.md says how to repeat one seed." >&2
  exit 1
fi
echo "All passed"
