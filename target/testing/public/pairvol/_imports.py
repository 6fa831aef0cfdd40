"""The import of pairvol's internal packages into another project's test process. [IO]"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from pathlib import Path

_PACKAGES = ("target", "storage_model", "initiator_shim")


class _PlainFinder:
    """A finder that loads the internal packages from their installed bytecode.

    pytest would rewrite the assertions in every package of a distribution that has a plugin. That takes seconds, and is
    repeated in each run that cannot write to the installation.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        return PathFinder.find_spec(name, path) if name.partition(".")[0] in _PACKAGES else None


def prepare_imports() -> None:
    """Raise a one-line ImportError if the project's own ``target`` hides ours, and otherwise install the finder.

    A directory without ``__init__.py``, such as the build directory of Maven or Cargo, hides nothing (PEP 420).
    """
    spec = find_spec("target")
    if spec is not None and spec.origin and not Path(spec.origin).with_name("testing").joinpath("sites.py").exists():
        raise ImportError(
            f"{spec.origin} hides pairvol's package 'target'; rename it, or start the array with pairvol run -- pytest"
        )
    sys.meta_path.insert(0, _PlainFinder())
