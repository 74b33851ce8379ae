# shellcheck shell=bash disable=SC2034
# Sourced by the scripts that start three clusters, each a kvatlas process and its simulated engines.
kvatlas="${KVATLAS:-target/release/kvatlas}"
engines="${KVATLAS_ENGINE_SIM:-$(dirname "$kvatlas")/loadtest-engine-sim}"
model="$(dirname "$0")/../../testdata/vllm/model"
dir="${1:-./kvatlas-local}"
first="${FIRST_PORT:-8000}"

for program in "$kvatlas" "$engines"; do
  command -v "$program" >/dev/null || {
    echo "no $program; build it with: cargo build --release --bin kvatlas --bin loadtest-engine-sim" >&2
    exit 1
  }
done
mkdir -p "$dir"

run() {
  local name="$1"
  shift
  "$@" >"$dir/$name.log" 2>&1 &
  echo "$name: pid $!, log $dir/$name.log"
}
trap 'trap - EXIT; kill -INT $(jobs -p) 2>/dev/null; kill $(jobs -p) 2>/dev/null; wait' EXIT INT TERM

names=(paris frankfurt ohio)

# Repeats a command until it succeeds. Fails if a process ends meanwhile.
wait_until() {
  until "$@"; do
    [ "$(jobs -rp | wc -l)" = 6 ] || {
      echo "a process has ended: see the logs in $dir" >&2
      exit 1
    }
    sleep 0.2
  done
}
