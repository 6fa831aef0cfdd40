"""Import of the Python bindings for Ceph and libnbd from the Linux distribution's package directories. [IO]

These bindings are installed with the system's package manager, so a virtual environment does not normally see them.
"""

import importlib
import sys
from typing import Any

from storage_model.errors import UserError

_SYSTEM_PACKAGE_DIRS = [
    "/usr/lib/python3/dist-packages",
    "/usr/lib64/python{}.{}/site-packages".format(*sys.version_info),
]

NATIVE_CALLBACK_SOURCES: set[object] = set()
"""The objects whose native threads may call into Python. Such a call during interpreter shutdown aborts the process."""


def import_system_module(name: str, where: str, packages: str) -> Any:
    """Import and return the module ``name``, also searching the distribution's Python package directories.

    Raises UserError if the import fails. The message starts with ``where``, the volume that needs the module, and
    names the distribution ``packages`` to install.
    """
    before = list(sys.path)
    sys.path += _SYSTEM_PACKAGE_DIRS
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise UserError(
            f"{where}: {error}", fix=f"install {packages}, and run pairvol with the system's Python"
        ) from None
    finally:
        sys.path[:] = before
