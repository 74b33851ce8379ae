#!/usr/bin/env bash
# Develops the Go module. Each command installs what it needs below target/.
#
#   tools.sh install        only installs
#   tools.sh generate       writes the files that come from the .proto files and service-config.json
#   tools.sh lint           gofmt and go vet, with the guide's program. Fails if `generate` would change a file
#   tools.sh test [FLAGS]   go test, with KVATLAS_BINARY and KVATLAS_ENGINE_SIM, by default debug builds
#   tools.sh go ARGUMENTS   any go command, for the module in the current folder
#
# Needs Go on the path. On Debian, the libraries and generators come from the packages of Debian 13, and no
# module proxy is needed. `generate` and `lint` need buf, which ./test.sh --prepare installs.
set -euo pipefail

module="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)"
target="$(cd "$module/../.." && mkdir -p "${CARGO_TARGET_DIR:-target}" && cd "${CARGO_TARGET_DIR:-target}" && pwd)"
tools="$target/tools/go"
libraries="$tools/usr/share/gocode/src"
PATH="$tools/usr/bin:$PATH:$target/tools/bin"

scratch="$(mktemp -d)"
trap 'rm -rf "$scratch"' EXIT

fail() {
  printf 'proto/go/tools.sh: %s\n' "$*" >&2
  exit 1
}

require_go() {
  local needed found
  needed="$(sed -n 's/^go //p' "$module/go.mod")"
  command -v go >/dev/null 2>&1 || fail "go is missing; install Go $needed or newer, https://go.dev/dl"

  found="$(GOTOOLCHAIN=local go env GOVERSION)"
  printf '%s\n' "go$needed" "$found" | sort --version-sort --check=quiet ||
    fail "the path has $found; install Go $needed or newer, https://go.dev/dl"
}

required_modules() {
  awk '/^\t/ { print $1 }' "$module/go.mod"
}

# Prints nothing on other systems than Debian.
debian_mirror() {
  grep -sqx ID=debian /etc/os-release || return 0
  local release
  release="$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)"
  apt-get indextargets --no-release-info --format "\$(REPO_URI)" "Release: $release" 'Component: main' |
    awk '/debian/ && !found++'
}

# Argument: the mirror. Debian 12's own grpc-go is older than grpc.NewClient.
unpack_debian_packages() (
  # With sources and lists of its own, apt needs no root and leaves the system as it is.
  local apt=(apt-get -qq -o "Dir::Etc::sourcelist=$scratch/sources.list" -o Dir::Etc::sourceparts=-
    -o "Dir::State::lists=$scratch/lists" -o Dir::State::status=/dev/null -o "Dir::Cache=$scratch")

  cd "$scratch"
  mkdir -p lists/partial
  # Started by root, apt downloads as another user.
  [ "$(id -u)" -ne 0 ] || chown _apt .
  echo "deb [target=Packages] $1 trixie main" >sources.list
  "${apt[@]}" update
  "${apt[@]}" download protoc-gen-go{,-grpc} \
    golang-google-{grpc,protobuf,genproto}-dev golang-golang-x-{net,sys,text}-dev
  for package in ./*.deb; do
    dpkg --extract "$package" "$tools"
  done

  # The libraries' own go.mod files require modules that this one never imports.
  for name in $(required_modules); do
    printf 'module %s\ngo 1.21\n' "$name" >"$libraries/$name/go.mod"
  done
  # Debian generates this file with imports of a module that the released grpc-go does not need.
  sed -i -E 's|github.com/golang/protobuf/ptypes/([a-z]+)|google.golang.org/protobuf/types/known/\1pb|' \
    "$libraries/google.golang.org/grpc/binarylog/grpc_binarylog_v1/binarylog.pb.go"
)

# These are Debian's versions. The commit is that of grpc-go 1.64.0.
compile_generators() {
  GOBIN="$tools/usr/bin" go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.5
  GOBIN="$tools/usr/bin" go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@fa274d779047
}

# A finished installation keeps a copy of the go.mod that it was made for.
install_tools() {
  if cmp -s "$module/go.mod" "$tools/made-for.txt"; then
    return
  fi

  echo "installing the tools for Go" >&2
  rm -rf "$tools"
  mkdir -p "$tools"

  local mirror
  mirror="$(debian_mirror)"
  if [ -n "$mirror" ]; then
    unpack_debian_packages "$mirror"
  else
    compile_generators
  fi
  cp "$module/go.mod" "$tools/made-for.txt"
}

run_go() (
  # Most of a first run compiles the standard library and gRPC, which is faster without optimization.
  export CGO_ENABLED=0 GOGC=400 GOCACHE="${GOCACHE:-$target/go-cache}"
  export GOFLAGS="-buildvcs=false '-gcflags=all=-N -l -dwarf=false'"

  if [ -d "$libraries" ]; then
    export GOPROXY=off GOTOOLCHAIN=local GOWORK="$scratch/go.work"
    rm -f "$GOWORK"
    go work init "$PWD"
    for name in $(required_modules); do
      go work edit -replace "$name=$libraries/$name"
    done
  fi
  go "$@"
)

# Argument: the folder to write to. A module can embed and ship only files in its own folder.
generate() {
  (cd "$module/.." && buf generate --template go/buf.gen.yaml --output "$1")
  cp "$module/../service-config.json" "$module/../../LICENSE" "$1"
}

lint() {
  local file
  generate "$scratch/generated"
  for file in "$scratch"/generated/*; do
    diff -u "$module/${file##*/}" "$file" ||
      fail "proto/go/${file##*/} is out of date; run proto/go/tools.sh generate"
  done

  cd "$module"
  ! gofmt -l . | grep . || fail "these files are not formatted; run ./tools.sh go fmt in proto/go"
  run_go vet ./...

  awk '/^```/ { is_go = /go$/; next } is_go' ../../docs/guides/integrations/index-service.md >"$scratch/guide.go"
  run_go vet "$scratch/guide.go"
}

run_tests() {
  KVATLAS_BINARY="$(realpath "${KVATLAS_BINARY:-$target/debug/kvatlas}")"
  KVATLAS_ENGINE_SIM="$(realpath "${KVATLAS_ENGINE_SIM:-$target/debug/loadtest-engine-sim}")"
  export KVATLAS_BINARY KVATLAS_ENGINE_SIM

  cd "$module"
  run_go test -vet=off -count=1 -timeout=5m ./... "$@"
}

case "${1:-}" in
  install) action=(true) ;;
  generate) action=(generate "$module") ;;
  lint) action=(lint) ;;
  test) action=(run_tests "${@:2}") ;;
  go) action=(run_go "${@:2}") ;;
  *) fail "unknown arguments: $*; expected install, generate, lint, test or go" ;;
esac

require_go
install_tools
"${action[@]}"
