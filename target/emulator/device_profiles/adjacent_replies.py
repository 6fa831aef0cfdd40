"""The separation of replies that follow each other in a dump without offsets, as from two runs of ``xxd -p``."""

from itertools import pairwise

from storage_model.standards.scsi_pages import PERIPHERAL_DISK
from target.emulator.device_profiles.dumps import Reading
from target.emulator.device_profiles.reply_parts import (
    MODE_HEADER,
    Part,
    split_capacity,
    split_commands,
    split_inquiry,
    split_mode,
    split_vpd,
)

_MAX_ROWS = 256
"""A longer dump is not separated, because the time grows with the square of its rows."""
_MIN_ROW_BYTES = 8
_SPLITS = (split_inquiry, split_capacity, split_vpd, split_mode, split_commands)


def separate_replies(reading: Reading) -> list[Reading]:
    """Cut ``reading`` at each row at which one reply ends and the header of another follows."""
    bounds = [*reading.headings, len(reading.data)]
    if "offset" in reading.form or not 2 < len(bounds) <= _MAX_ROWS:
        return [reading]
    if any(_is_complete(split(reading)) for split in (split_capacity, split_vpd, split_mode, split_commands)):
        return [reading]

    replies = []
    start = 0
    for index, row in enumerate(bounds[1:-1], start=1):
        following = reading.cut(row, _find_end_of_short_row(bounds[index:]))
        if _has_header(following) and _ends_before(reply := reading.cut(start, row), following):
            replies.append(reply)
            start = row
    return [*replies, reading.cut(start, len(reading.data))]


def _find_end_of_short_row(bounds: list[int]) -> int:
    """Return the end of the first row that differs in length from the first one, or else of the last row."""
    first_bytes = bounds[1] - bounds[0]
    for start, end in pairwise(bounds):
        if end - start != first_bytes:
            return end if end - start < first_bytes else start
    return bounds[-1]


def _has_header(reading: Reading) -> bool:
    if not any(reading.data):
        return False
    if reading.data[0] == PERIPHERAL_DISK and split_inquiry(reading):
        return True
    if split_vpd(reading) or split_capacity(reading) or split_commands(reading):
        return True
    mode = split_mode(reading)
    return _is_complete(mode) and mode[0].name == MODE_HEADER


def _ends_before(reply: Reading, following: Reading) -> bool:
    """Return True if ``reply`` has its announced length or ends in a short row.

    INQUIRY data, which is often cut to a program's allocation length, also ends before an exact VPD page.
    """
    candidates = [parts for split in _SPLITS if (parts := split(reply))]
    *full_rows, last_row = (end - start for start, end in pairwise([*reply.headings, len(reply.data)]))
    has_short_row = len(set(full_rows)) == 1 and full_rows[0] >= max(last_row + 1, _MIN_ROW_BYTES)
    if any(has_short_row or _is_complete(parts) for parts in candidates):
        return True
    pages = split_vpd(following)
    is_exact = _is_complete(pages) and sum(len(each.data) for each in pages) == len(following.data)
    return is_exact and bool(split_inquiry(reply))


def _is_complete(parts: list[Part]) -> bool:
    return bool(parts) and not any(each.repairs for each in parts)
