#!/usr/bin/env bash
# Packs the wheel's program and the manual into an archive, for hosts without Python.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

unpack_program "$scratch/$archive_name"
cp -r --parents ./*.md docs deploy/config "$scratch/$archive_name"
chmod -R u=rwX,go=rX "$scratch/$archive_name"

# Equal contents make equal archives.
tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@0 -C "$scratch" -c "$archive_name" |
  gzip -n >"$archive"
echo "$archive"
