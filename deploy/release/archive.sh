#!/usr/bin/env bash
# Packs the wheel's program into an archive, for hosts without Python.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

unpack_program "$scratch/$archive_name"
install -m 0644 README.md CHANGELOG.md "$scratch/$archive_name"

# Equal programs make equal archives.
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -C "$scratch" -c "$archive_name" |
  gzip -n >"$archive"
echo "$archive"
