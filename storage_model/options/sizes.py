"""Parsing and formatting of sizes and rates in configuration files and on command lines."""

import re

from storage_model.errors import UserError

MAX_SIZE_BYTES = 1 << 60
MINIMUM_COPY_RATE = 64 << 10
_UNITS = {"": 1, "B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40, "PiB": 1 << 50}
_READABLE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")
_SIZE = re.compile(
    r"([0-9]{1,19})(?:\.(?P<decimals>[0-9]{1,19}))?\s*(?:(?P<prefix>[KMGTP])(|i|iB|B)|B?)", re.IGNORECASE | re.ASCII
)
_LARGEST_BLOCK_BYTES = 4096


def parse_size(text: str, where: str) -> int:
    """Convert a size such as ``256MiB``, ``1Gi`` or ``1.5T`` to bytes. Raises UserError, prefixed with ``where``.

    All units are binary, as in ``truncate`` and ``qemu-img``. A size that is not a whole number of bytes, such as
    ``1.1G``, is rounded up to a whole number of blocks.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None or (match["decimals"] and not match["prefix"]):
        wanted = "the total size" if text.startswith(("+", "-")) else "a number and a unit"
        raise UserError(f"{where}: {text!r} is not a size", fix=f"give {wanted}, such as 512M, 1Gi or 1.5TiB")

    whole, decimals, prefix, suffix = match.groups("")
    unit = prefix and f"{prefix.upper()}iB"
    if suffix.upper() == "B":
        number = text.strip()[: match.start("prefix")].strip()
        fix = f"write {number}{unit}, or the number of bytes"
        raise UserError(f"{where}: {text!r} is not a size, because {prefix}{suffix} may be decimal or binary", fix=fix)

    # Integer arithmetic, because a float cannot represent every size.
    size, fraction = divmod(int(whole + decimals) * _UNITS[unit], int(10 ** len(decimals)))
    if fraction:
        size += _LARGEST_BLOCK_BYTES - size % _LARGEST_BLOCK_BYTES
    if not 0 < size <= MAX_SIZE_BYTES:
        raise UserError(
            f"{where}: {text} is out of range (more than 0, at most 1024 PiB)", fix="give a size such as 512M"
        )
    return size


def check_whole_blocks(size_bytes: int, block_bytes: int, where: str) -> None:
    """Raise UserError, prefixed with ``where``, unless the size is a multiple of the block size."""
    if size_bytes % block_bytes:
        fix = f"add a unit, or use {size_bytes + -size_bytes % block_bytes}"
        raise UserError(f"{where}: {size_bytes} bytes are not a whole number of {block_bytes}-byte blocks", fix=fix)


def parse_copy_rate(text: str, where: str) -> int:
    """Convert a copy rate to bytes per second; ``unlimited`` is 0. Raises UserError, prefixed with ``where``.

    Rates below MINIMUM_COPY_RATE are rejected because copying one region would exceed the link timeout.
    """
    if text.strip() == "unlimited":
        return 0

    if _SIZE.fullmatch(text.strip()) is None or text.strip() == "0":
        fix = "give bytes (not bits) per second, such as 20M, or unlimited"
        if bits := re.fullmatch(r"([0-9]{1,6})\s*([MG])(?:bps|[bB]its?(?:/s)?|b/s)", text.strip()):
            bits_per_second = int(bits[1]) * (10**9 if bits[2] == "G" else 10**6)
            mib_per_second = max(1, round(bits_per_second / 8 / 2**20))
            fix += f"; {text} is about {mib_per_second}M"
        raise UserError(f"{where}: {text!r} is not a size", fix=fix)

    rate = parse_size(text, where)
    if rate < MINIMUM_COPY_RATE:
        raise UserError(f"{where}: {text} per second is too slow (use at least 64KiB, or unlimited)")
    return rate


def format_copy_rate(bytes_per_second: int) -> str:
    """Return a rate as :func:`parse_copy_rate` accepts it."""
    return format_exact_size(bytes_per_second) if bytes_per_second else "unlimited"


def format_bytes(number: float) -> str:
    """Format a byte count with a binary unit, such as 1536 as ``1.5 KiB``."""
    for unit in _READABLE_UNITS[:-1]:
        if number < 1024:
            return f"{number:.0f} {unit}" if unit == "B" else f"{number:.1f} {unit}"
        number /= 1024
    return f"{number:.1f} {_READABLE_UNITS[-1]}"


def format_exact_size(size_bytes: int) -> str:
    """Format a positive size in the largest unit that divides it, such as ``1536KiB``, for :func:`parse_size`.

    Use it only for a size that the user must type or match. All other output uses :func:`format_bytes`.
    """
    unit = max((unit for unit in _UNITS if unit and size_bytes % _UNITS[unit] == 0), key=_UNITS.__getitem__)
    return f"{size_bytes // _UNITS[unit]}{unit}"
