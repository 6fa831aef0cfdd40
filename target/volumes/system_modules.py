"""Import of the Python bindings for Ceph and libnbd from the Linux distribution's package directories. [IO]

A virtual environment does not normally see those. For another Python than the distribution's, ``scripts/bindings``
builds the bindings into the environment itself.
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


def import_system_module(name: str, where: str, binding: str) -> Any:
    """Import and return the module ``name``, also searching the distribution's Python package directories.

    Raises UserError if the import fails. The message starts with ``where``, the volume that needs the module, and
    names the ``binding`` as the installer does.
    """
    before = list(sys.path)
    sys.path += _SYSTEM_PACKAGE_DIRS
    try:
        return importlib.import_module(name)
    except ImportError as error:
        fix = f"add the binding with scripts/install --with {binding}, or as installation.md describes for pip"
        raise UserError(f"{where}: {error}", fix=fix) from None
    finally:
        sys.path[:] = before
