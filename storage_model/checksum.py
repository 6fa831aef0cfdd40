"""CRC32C, from a package that is imported at the first call.

The package reads its version with ``importlib.metadata``, which would add a twentieth to the start time of every
command. Call ``checksum.crc32c(...)``, because the first call replaces that attribute with the package's C function.
"""

from storage_model.volume import Buffer


def crc32c(data: Buffer, value: int = 0) -> int:
    """Return the CRC32C of ``data``, continuing from the CRC ``value``."""
    load()
    return crc32c(data, value)


def load() -> None:
    """Import the package now. A server calls this at startup, because the import would block its event loop."""
    import crc32c as package

    globals()["crc32c"] = package.crc32c
