"""Installed as `sgl_kernel`, which SGLang imports but does not call on a processor without AMX.

Every attribute and submodule exists, and fails when it is called.
"""

import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import NoReturn

# SGLang has a substitute of its own for this module, and uses it if the import fails.
MISSING = "scalar_type"


class AbsentModule(ModuleType):
    def __getattr__(self, name: str) -> "AbsentModule":
        if name.startswith("__") or name == MISSING:
            raise AttributeError(name)
        return AbsentModule(f"{self.__name__}.{name}")

    def __call__(self, *arguments: object, **named: object) -> NoReturn:
        raise NotImplementedError(f"{self.__name__} is not installed")


class Importer(MetaPathFinder, Loader):
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name.startswith(f"{__name__}.") and name != f"{__name__}.{MISSING}":
            return ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return AbsentModule(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        pass


sys.meta_path.append(Importer())
sys.modules[__name__].__class__ = AbsentModule
