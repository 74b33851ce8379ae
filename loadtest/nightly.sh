#!/usr/bin/env bash
# Runs the searches that take too long for ./test.sh, with other seeds every day.
#
#   loadtest/nightly.sh [PART...]
#
#   raft, ingestors, paths   that simulation, for KVATLAS_MINUTES (default 60)
#   learning                 the simulation of learning, with 5,000 seeds
#   properties               ./test.sh --quick with one property seed after another, for KVATLAS_MINUTES
#   fuzz                     each fuzz target for KVATLAS_FUZZ_SECONDS (default 600); needs cargo-fuzz
#   oldest-rust              checks all targets and runs ./test.sh --quick with the oldest supported Rust,
#                            which it installs with rustup
#
# Without arguments, all parts run. A part that fails does not stop the others.
# KVATLAS_FIRST_SEED sets the first seed, to repeat another day's run.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

all_parts=(raft ingestors learning paths properties fuzz oldest-rust)
fuzz_crates=(indexer/ingest/fuzz scorer/prompt/fuzz)
seeds_per_day=100000

day=$(($(date +%s) / 86400))
first_seed="${KVATLAS_FIRST_SEED:-$((day * seeds_per_day))}"
export KVATLAS_MINUTES="${KVATLAS_MINUTES:-60}"
fuzz_seconds="${KVATLAS_FUZZ_SECONDS:-600}"
target="$(realpath -m "${CARGO_TARGET_DIR:-target}")"

failed=()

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

try_oldest_rust() (
  RUSTUP_TOOLCHAIN="$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)"
  # An old clippy has other lints, and CI=false keeps them warnings.
  export RUSTUP_TOOLCHAIN CARGO_TARGET_DIR="$target/oldest-rust" CI=false

  rustup toolchain install "$RUSTUP_TOOLCHAIN" --no-self-update --profile minimal --component clippy,rustfmt &&
    cargo check --locked --workspace --all-targets &&
    ./test.sh --quick
)

run_part() {
  case "$1" in
    raft) simulate "$first_seed.." -p indexer-store-raft --lib many_seeds ;;
    ingestors) simulate "$first_seed.." -p indexer-ingest --lib many_seeds ;;
    learning) simulate "$first_seed..$((first_seed + 5000))" -p indexer-ingest --lib many_fleets_learn ;;
    paths) simulate "$first_seed.." --release -p router-gateway --test paths many_seeds ;;
    properties) try_property_seeds ;;
    fuzz) fuzz ;;
    oldest-rust) try_oldest_rust ;;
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

if [ "${#failed[@]}" -gt 0 ]; then
  echo "failed: ${failed[*]}. docs/contributing/testing.md says how to repeat one seed." >&2
  exit 1
fi
echo "All passed"
