#!/usr/bin/env bash
# Makes the wheel of the Python client, which has no program and suits every platform.

# shellcheck source=deploy/release/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/common.sh"

use_build_tools
pip wheel --quiet --no-deps --wheel-dir "$packages" ./proto/python
echo "$client_wheel"
