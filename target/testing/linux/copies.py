"""The copy of a file or a tree out of a Linux host. [IO]

It has two steps with the same function: as a script in the host, into the host's directory on the machine, and from
there to the destination. cp would not do. It fails for the first unreadable file in sysfs, gives files modes that
their new owner cannot read, and writes through a symbolic link that an earlier copy has left in the destination.
"""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress

_CHUNK_BYTES = 1 << 20
_PERMISSIONS = 0o777
_MACHINES_FILES = ("/run/pairvol-files", "/run/pairvol-host", "/run/pairvol-python")


def copy(source: str, destination: str) -> list[str]:
    """Copy a file, or merge a directory into ``destination``. Return an error for each file that is missing there.

    Only the two arguments themselves may be followed as links. Devices, sockets and pipes in a tree are omitted.
    """
    try:
        status = os.stat(source)
        if stat.S_ISDIR(status.st_mode):
            return list(_merge(source, os.path.realpath(destination), status))
        if destination.endswith("/"):
            return [f"{destination}: no such directory"]
        if os.path.exists(destination) and not os.path.isfile(destination):  # such as /dev/null
            with open(source, "rb") as old, open(destination, "wb") as new:
                new.writelines(iter(lambda: old.read(_CHUNK_BYTES), b""))
        else:
            _copy_file(source, os.path.realpath(destination), status)
    except OSError as error:
        return [f"{error.filename or source}: {error.strerror}"]
    return []


def place(copied: str, destination: str, name: str) -> list[str]:
    """Like :func:`copy`, but put a file into an existing directory as ``name``. Does nothing if it is missing."""
    if os.path.isfile(copied) and os.path.isdir(destination):
        try:
            _copy_file(copied, os.path.join(destination, name), os.stat(copied))
        except OSError as error:
            return [f"{error.filename}: {error.strerror}"]
        return []
    return copy(copied, destination) if os.path.exists(copied) else []


def _merge(source: str, destination: str, status: os.stat_result) -> Iterator[str]:
    if os.path.islink(destination) or not os.path.isdir(destination):
        os.mkdir(destination, status.st_mode & _PERMISSIONS | stat.S_IRWXU)

    for name in sorted(os.listdir(source)):
        old, new = os.path.join(source, name), os.path.join(destination, name)
        try:
            status = os.lstat(old)
            if name.startswith("pairvol-") and os.path.realpath(old) in _MACHINES_FILES:
                continue
            if stat.S_ISDIR(status.st_mode):
                yield from _merge(old, new, status)
            elif stat.S_ISREG(status.st_mode):
                _copy_file(old, new, status)
            elif stat.S_ISLNK(status.st_mode):
                _copy_link(old, new)
        except OSError as error:
            # A log may be rotated meanwhile, and many of the kernel's own files can only be written.
            if os.path.lexists(old) and not (_is_kernels(old) and not _can_read(old)):
                yield f"{error.filename2 or error.filename or old}: {error.strerror}"


def _copy_file(source: str, destination: str, status: os.stat_result) -> None:
    """Read to the end, because a file in procfs has no size. Keep holes, and replace the destination in one step."""
    temporary = _name_temporary(destination)
    mode = status.st_mode
    with suppress(FileNotFoundError):
        if stat.S_ISREG((existing := os.lstat(destination)).st_mode):
            mode &= existing.st_mode | stat.S_IRWXU  # a private file stays private

    with open(source, "rb") as old:
        try:
            with open(temporary, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as new:
                while chunk := old.read(_CHUNK_BYTES):
                    if chunk.count(0) == len(chunk):
                        new.seek(len(chunk), os.SEEK_CUR)
                    else:
                        new.write(chunk)
                new.truncate()
            os.chmod(temporary, mode & _PERMISSIONS | stat.S_IRUSR)
            os.utime(temporary, ns=(status.st_atime_ns, status.st_mtime_ns))
            os.replace(temporary, destination)
        except OSError as error:
            with suppress(OSError):
                os.unlink(temporary)
            raise OSError(error.errno, error.strerror, destination if error.filename else source) from None


def _copy_link(source: str, destination: str) -> None:
    temporary = _name_temporary(destination)
    os.symlink(os.readlink(source), temporary)
    try:
        os.replace(temporary, destination)
    except OSError:
        os.unlink(temporary)
        raise


def _name_temporary(destination: str) -> str:
    return os.path.join(os.path.dirname(destination), f".copy-{os.urandom(8).hex()}")


def _is_kernels(path: str) -> bool:
    return os.path.realpath(os.path.dirname(path)).split("/")[1] in ("proc", "sys")


def _can_read(path: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        file.read(_CHUNK_BYTES)
        return True
    return False


if __name__ == "__main__":
    sys.exit("\n".join(copy(*sys.argv[1:])) or None)
