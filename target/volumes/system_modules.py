"""Bindings that only the distribution has, also for a virtual environment that does not see its packages. [IO]"""

import importlib
import sys
from typing import Any

from storage_model.errors import UserError

_SYSTEM_PACKAGE_DIRS = [
    "/usr/lib/python3/dist-packages",
    "/usr/lib64/python{}.{}/site-packages".format(*sys.version_info),
]

NATIVE_CALLBACK_SOURCES: set[object] = set()
"""What has threads of such a library that may call Python. One that does so while the interpreter ends aborts it."""


def import_system_module(name: str, where: str, packages: str) -> Any:
    """Import it. Raises UserError, which begins with ``where``, and names the ``packages`` to install."""
    before = list(sys.path)
    sys.path += _SYSTEM_PACKAGE_DIRS
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise UserError(f"{where}: {error}: install {packages}, and run pairvol with the system's Python") from None
    finally:
        sys.path[:] = before
