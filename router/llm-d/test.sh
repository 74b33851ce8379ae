#!/usr/bin/env bash
# Lints and tests the plugin for llm-d. Needs Go, and each command installs the rest.
#
#   test.sh                   the lints, and all tests with the race detector
#   test.sh test [FLAGS]      only the plugin's tests; the flags go to `go test`
#   test.sh measure [FLAGS]   latency, memory, recovery and the cost of reports, with an optimized picker
#
# The tests run KVATLAS_BINARY, KVATLAS_ENGINE_SIM and KVATLAS_ENVOY. By default these are the debug
# builds and the Envoy that the repository's ./test.sh has left in target/.
set -euo pipefail

module="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
root="$(cd "$module/../.." && pwd)"
target="$(cd "$root" && mkdir -p "${CARGO_TARGET_DIR:-target}" && cd "${CARGO_TARGET_DIR:-target}" && pwd)"

fail() {
  printf 'router/llm-d/test.sh: %s\n' "$*" >&2
  exit 1
}

prepare_programs() {
  local envoy="$target/peers/lib/python*/site-packages/envoy/_bin/envoy"
  if [ -z "${KVATLAS_ENVOY:-}" ]; then
    compgen -G "$envoy" >/dev/null || "$root/test.sh" --prepare
    KVATLAS_ENVOY="$(compgen -G "$envoy")"
  fi

  KVATLAS_BINARY="$(realpath -m "${KVATLAS_BINARY:-$target/debug/kvatlas}")"
  KVATLAS_ENGINE_SIM="$(realpath -m "${KVATLAS_ENGINE_SIM:-$target/debug/loadtest-engine-sim}")"
  if [ ! -x "$KVATLAS_BINARY" ] || [ ! -x "$KVATLAS_ENGINE_SIM" ]; then
    (cd "$root" && cargo build --locked --workspace --bin kvatlas --bin loadtest-engine-sim)
  fi
  export KVATLAS_BINARY KVATLAS_ENGINE_SIM KVATLAS_ENVOY
}

prepare_go() {
  command -v go >/dev/null 2>&1 ||
    fail "go is missing; install Go $(sed -n 's/^go //p' "$module/go.mod") or newer, https://go.dev/dl"

  export GOGC=400 GOCACHE="${GOCACHE:-$target/go-cache}" GOWORK=off
  export KVATLAS_LLM_D_PICKER="$target/llm-d/epp"
  cd "$module"
}

# All commands share these flags, so that llm-d's dependencies are compiled only once, and without
# the time for optimization.
use_race_detector() {
  export CGO_ENABLED=1 GOFLAGS="-buildvcs=false -race '-gcflags=all=-N -l -dwarf=false'"
}

lint() {
  ! gofmt -l . | grep . || fail "these files are not formatted; run go fmt ./..."
  go mod tidy -diff || fail "go.mod or go.sum is out of date; run go mod tidy"
  go vet ./...
}

# Arguments go to `go test`.
run_tests() {
  go build -o "$KVATLAS_LLM_D_PICKER" ./cmd/epp
  go test -vet=off -count=1 "$@"
}

case "${1:-}" in
  "" | test | measure) ;;
  *) fail "unknown arguments: $*; expected none, test or measure" ;;
esac
prepare_programs
prepare_go

case "${1:-}" in
  "")
    use_race_detector
    lint
    # On Debian, ./test.sh tests the client with Debian's grpc-go. Here its tests meet that of go.mod.
    run_tests ./... example.com/kvatlas/...
    ;;
  test)
    use_race_detector
    run_tests ./... "${@:2}"
    ;;
  measure)
    export CGO_ENABLED=0 GOFLAGS="-buildvcs=false -trimpath"
    run_tests ./tests -v -timeout=1h -run='Measure|Outage' -parallel=1 -measure "${@:2}"
    ;;
esac
