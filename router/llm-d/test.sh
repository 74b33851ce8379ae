#!/usr/bin/env bash
# Lints and tests the plugin for llm-d. Each command installs what it needs.
#
#   test.sh                   the lints, and all tests with the race detector
#   test.sh test [FLAGS]      only the plugin's tests; the flags go to `go test`
#   test.sh measure [FLAGS]   latency, memory and recovery, with an optimized picker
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

# Any Go from 1.21 on downloads the version that go.mod names.
prepare_go() {
  if ! command -v go >/dev/null 2>&1; then
    "$root/proto/go/tools.sh" install
    PATH="$PATH:$(compgen -G "$target/tools/go/usr/lib/go-*/bin")"
  fi

  GOTOOLCHAIN="$(sed -n 's/^toolchain //p' "$module/go.mod")"
  export GOTOOLCHAIN GOGC=400 GOCACHE="${GOCACHE:-$target/go-cache}" GOWORK=off
  export KVATLAS_LLM_D_PICKER="$target/llm-d/epp"
  cd "$module"
}

# All commands share these flags, so that llm-d's dependencies are compiled only once, and without
# the time for optimization.
use_race_detector() {
  export CGO_ENABLED=1 GOFLAGS="-buildvcs=false -race '-gcflags=all=-N -l -dwarf=false'"
}

lint() {
  ! "$(go env GOROOT)/bin/gofmt" -l . | grep . || fail "these files are not formatted; run go fmt ./..."
  go mod tidy -diff || fail "go.mod or go.sum is out of date; run go mod tidy"
  grep -qF "golang:${GOTOOLCHAIN#go}" Dockerfile || fail "the Dockerfile does not build with $GOTOOLCHAIN"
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
    # The client's own go.mod names its oldest grpc-go. Here its tests meet that of llm-d.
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
