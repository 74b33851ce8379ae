#!/usr/bin/env bash
# Packs a program that is built already, with its licence and a checksum:
#
#   deploy/release.sh [DIR]        default: target/dist
#
# KVATLAS names another program than target/dist/kvatlas. It must run here.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
kvatlas="${KVATLAS:-target/dist/kvatlas}"
if [ -z "${KVATLAS:-}" ] && [ target/release/kvatlas -nt "$kvatlas" ]; then
  kvatlas=target/release/kvatlas
  echo "packing $kvatlas; for a faster program run: cargo build --profile dist --bin kvatlas" >&2
fi
dir="${1:-target/dist}"

version="$("$kvatlas" --version | cut -d' ' -f2)"
name="kvatlas-$version-$(uname -m)-linux"
packed="$(mktemp -d)"
trap 'rm -rf "$packed"' EXIT
mkdir -p "$dir" "$packed/$name"
cp "$kvatlas" "$packed/$name/kvatlas"
cp LICENSE README.md "$packed/$name"
# Equal programs make equal archives.
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -C "$packed" -c "$name" |
  gzip -n >"$dir/$name.tar.gz"
(cd "$dir" && sha256sum "$name.tar.gz" >"$name.tar.gz.sha256")
echo "$dir/$name.tar.gz"
