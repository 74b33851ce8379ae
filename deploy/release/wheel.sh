#!/usr/bin/env bash
# Compiles the program, and packs it into a wheel with the Python client. No other script compiles.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

require "$licenses" licenses.sh
use_build_tools

# Zig compiles the C code and links against the old glibc, also for the other architecture.
maturin build --profile dist --zig --target "$architecture-unknown-linux-gnu" \
  --compatibility "$manylinux" --config 'profile.dist.package.kvatlas.strip="none"' --out "$scratch"

wheel unpack --dest "$scratch" "$scratch/$(basename "$wheel")"
unpacked="$scratch/kvatlas-$version"

# Zig would strip the symbols with the debug information. Rust's objcopy reads both architectures.
LD_LIBRARY_PATH="$(rustc --print sysroot)/lib" \
  "$(rustc --print target-libdir)/../bin/rust-objcopy" --strip-debug "$unpacked"/*.data/scripts/kvatlas

# pyproject.toml cannot name the list of licences, because a checkout does not have it.
cp "$licenses" "$unpacked"/*.dist-info/licenses

wheel pack --dest-dir "$packages" "$unpacked"
