"""A Ray cluster on loopback that calls no other host."""

import os
import sys
import tempfile
import unittest
from functools import cache
from pathlib import Path

# Ray looks for the metadata services of clouds, so the program starts again in a network that has only loopback.
if not os.environ.get("HAS_OWN_NETWORK"):
    os.environ["HAS_OWN_NETWORK"] = "1"
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    script = 'ip link set lo up && exec "$@"'
    os.execvp("unshare", [*unshare, "sh", "-c", script, "sh", sys.executable, *sys.orig_argv[1:]])

os.environ["RAY_USAGE_STATS_ENABLED"] = "0"
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
# By default workers yield to the test's engines and clients, and a router then misses its timeout.
os.environ["RAY_worker_niceness"] = "0"
os.environ["RAY_DEDUP_LOGS"] = "0"


def start_ray() -> Path:
    """Returns the folder of its logs. The cluster ends with the module's tests."""
    import ray

    # Without this file Ray asks the metadata services of clouds, even if it reports no usage.
    home = home_folder()
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    os.environ["HOME"] = str(home)
    os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
    ray.init("local", num_cpus=1, include_dashboard=False, log_to_driver=False, _temp_dir=str(home))
    unittest.addModuleCleanup(ray.shutdown)
    return home / "session_latest/logs"


@cache
def home_folder() -> Path:
    """One for all clusters of a program, because Ray writes its token there only once."""
    return Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
