"""Installed as `kvatlas.py`: makes `import kvatlas` load the package in the folder `kvatlas_client`.

The distribution `kvatlas` has the same modules in the folder `kvatlas`, which Python prefers to this file.
The two distributions share no file, so uninstalling one leaves the other whole.
"""

import sys
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path

spec = spec_from_file_location(__name__, Path(__file__).with_name("kvatlas_client") / "kvatlas" / "__init__.py")
assert spec and spec.loader
sys.modules[__name__] = module_from_spec(spec)
spec.loader.exec_module(sys.modules[__name__])
