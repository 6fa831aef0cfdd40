"""The TOML text of a device profile, with comments that decode its replies."""

import json
import re
from collections.abc import Iterator
from dataclasses import astuple
from enum import IntEnum

from storage_model.standards.scsi_mode import CACHING_WCE, DPOFUA, WRITE_PROTECT, ModePage
from storage_model.standards.scsi_pages import (
    BLOCK_LIMITS,
    Association,
    DesignatorType,
    VpdPage,
    vpd_page,
)
from target.configuration.schema import write_table
from target.emulator.device_profiles.profile import DeviceProfile, ModeData, split_identification
from target.scsi.commands.table import ROWS_BY_KEY
from target.scsi.unit.features import ListedCommand
from target.scsi.unit.limits import BlockLimits


def format_device_profile(profile: DeviceProfile, notes: list[str]) -> str:
    """Return the file for a captured ``profile``, with each of the ``notes`` as a comment at its top."""
    inquiry = profile.inquiry
    fields = profile.volume_fields
    names = f"vendor {_quote(inquiry[8:16])}, product {_quote(inquiry[16:32])}, revision {_quote(inquiry[32:36])}"
    blocks = f"blocks of {fields['block_length']} bytes, physical blocks of {fields['physical_block_length']}"

    replies = {
        "inquiry": _dump(inquiry, names, f"VERSION {inquiry[2]}, TPGS {inquiry[5] >> 4 & 3}"),
        "capacity": _dump(profile.capacity, f"{blocks}, {'thin' if fields['is_thin'] else 'full'} provisioning"),
        "vpd": [line for code, body in sorted(profile.vpd.items()) for line in _dump_vpd_page(code, body)],
        "mode": list(_dump_mode(profile.mode)) if profile.mode else [],
        "changeable": list(_dump_mode(profile.changeable)) if profile.changeable else [],
        "commands": [(8 * len(profile.commands)).to_bytes(4).hex(" "), *map(_dump_command, profile.commands)],
    }

    lines = ["# A device profile for pairvol (see device-profiles.md). To change it, edit the bytes, not the comments."]
    lines += [*(f"# {note}" for note in notes), f"keep_identifiers = {json.dumps(profile.keep_identifiers)}"]
    for key, dump in replies.items():
        lines += ["", f"{key} = '''", *dump, "'''"] if dump else []
    if login := write_table(profile.login):
        lines += ["", "[login]", *(f"{key} = {json.dumps(value)}" for key, value in login.items())]
    return "\n".join(lines)


def _dump(data: bytes, *comments: str) -> list[str]:
    return [*(f"# {each}" for each in comments), *(data[at : at + 16].hex(" ") for at in range(0, len(data), 16))]


def _quote(text: bytes) -> str:
    """Return a disk's ``text`` in a form that can end neither a comment nor a TOML string."""
    return '"' + re.sub(rb"[^ -&(-~]", b"?", text.strip(b"\0 ")).decode() + '"'


def _name(kind: type[IntEnum], code: int, default: str = "") -> str:
    return next((each.name.replace("_", " ") for each in kind if each == code), default)


def _dump_vpd_page(code: int, body: bytes) -> Iterator[str]:
    """Yield the lines of a VPD page in hexadecimal, with comments that decode designators, limits and serial number."""
    yield from _dump(vpd_page(code, body)[:4], f"page {code:02X}h {_name(VpdPage, code)}".strip())
    if code == VpdPage.DEVICE_IDENTIFICATION:
        descriptors, rest = split_identification(body)
        for each in descriptors:
            kind = _name(DesignatorType, each[1] & 0x0F, f"type {each[1] & 0x0F}")
            value = each[4:].hex() if each[0] & 0x0F == 1 else _quote(each[4:])
            yield from _dump(each, f"  {_name(Association, each[1] >> 4 & 3).lower()}: {kind} {value}")
        yield from _dump(rest, "  not a designation descriptor") if rest else ()
    elif code == VpdPage.BLOCK_LIMITS:
        for field, value in zip(BLOCK_LIMITS.subcons, astuple(BlockLimits.decode(body)), strict=True):
            data = body[: field.sizeof()]
            body = body[field.sizeof() :]
            if data:
                yield f"{data.hex(' '):23}  # {field.name.replace('_', ' ')}: {value}"
        yield from _dump(body)
    elif code == VpdPage.UNIT_SERIAL_NUMBER:
        yield from _dump(body, f"  {_quote(body)}")
    else:
        yield from _dump(body)


def _dump_mode(data: ModeData) -> Iterator[str]:
    header = (6 + sum(map(len, data.pages.values()))).to_bytes(2) + bytes((0, data.device_specific, 0, 0, 0, 0))
    protection = ", WP 1" if data.device_specific & WRITE_PROTECT else ""
    yield from _dump(header, f"header: DPOFUA {bool(data.device_specific & DPOFUA):d}{protection}")
    for code, page in data.pages.items():
        cache = f": WCE {bool(page[CACHING_WCE[0]] & CACHING_WCE[1]):d}" if code == ModePage.CACHING else ""
        yield from _dump(page, f"page {code & 0xFF:02X}h/{code >> 8:02X}h {_name(ModePage, code)}{cache}".strip())


def _dump_command(command: ListedCommand) -> str:
    row = ROWS_BY_KEY.get(command.key)
    return f"{command.encode().hex(' ')}  # {row.name.replace('_', ' ') if row else 'not implemented by pairvol'}"
