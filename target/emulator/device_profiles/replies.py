"""The selection of one key's reply from pasted text, which may also have other replies, CDBs and prose."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from storage_model.errors import UserError
from storage_model.standards.scsi_mode import DPOFUA, WRITE_PROTECT
from target.emulator.device_profiles import reply_parts
from target.emulator.device_profiles.adjacent_replies import separate_replies
from target.emulator.device_profiles.dump_lines import find_character_rows
from target.emulator.device_profiles.dumps import COMMAND_LINE, PLAIN_FORMS, Dump, Reading, find_dumps
from target.emulator.device_profiles.reply_parts import CAPACITY_10, CAPACITY_16, MODE_HEADER, PAGE_CONTROLS, Part

_MAX_LISTED = 6
_OTHER_DATA = re.compile(
    r"(?i)log.sense|log page|sense (data|buffer)|outgoing|being sent|parameter list|density code|block descriptor"
)
"""The headings of dumps that can look like a reply."""
_DECODED_MODE_HEADER = re.compile(r"WP=([01]), DpoFua=([01])")


@dataclass(frozen=True, slots=True)
class _Kind:
    """A kind of reply, with the operation codes that request it."""

    name: str
    operation_codes: tuple[int, ...]
    split_one: Callable[[Reading], list[Part]]

    def split(self, reading: Reading) -> list[Part]:
        """Return the parts of all replies of this kind in ``reading``."""
        return [part for reply in separate_replies(reading) for part in self.split_one(reply)]


_MODE = _Kind("MODE SENSE data", (0x1A, 0x5A), reply_parts.split_mode)
KINDS = {
    "inquiry": _Kind("standard INQUIRY data", (0x12,), reply_parts.split_inquiry),
    "capacity": _Kind("READ CAPACITY data", (0x25, 0x9E), reply_parts.split_capacity),
    "vpd": _Kind("VPD page of a disk", (0x12,), reply_parts.split_vpd),
    "mode": _MODE,
    "changeable": _MODE,
    "commands": _Kind("list of supported operation codes", (0xA3,), reply_parts.split_commands),
}


@dataclass(frozen=True, slots=True)
class Reply:
    """The value of a key, a sentence about its source, and the differences between the two."""

    data: bytes
    summary: str
    repairs: tuple[str, ...]
    is_plain: bool
    """True if the text has the bytes in their order and without offsets, as ``pairvol capture`` writes them."""


@dataclass(frozen=True, slots=True)
class _Found:
    dump: Dump
    form: str
    part: Part


def read_reply(key: str, text: str, where: str) -> Reply:
    """Return the reply in ``text`` for a key of ``KINDS``. Raises UserError if there is none, or it is ambiguous."""
    dumps = find_dumps(text)
    found = list(_find_parts(KINDS[key], dumps, where))
    if KINDS[key] is _MODE:
        found = _select_page_control(found, "current" if key == "mode" else key)
    if not found:
        raise _explain_absence(key, text, dumps, where)

    # Keep one copy of each part, such as a page. READ CAPACITY(16) has all that READ CAPACITY(10) has.
    chosen = _merge(found, where)
    parts = {name: each.part for name, each in chosen.items()}
    if CAPACITY_16 in parts:
        parts.pop(CAPACITY_10, None)
    if MODE_HEADER in parts and len({each.dump.place for each in chosen.values()}) > 1:
        # The pages are in separate dumps, so the header's notes about omitted pages do not apply.
        parts[MODE_HEADER] = replace(parts[MODE_HEADER], repairs=())

    # Collect the notes for the user, who must learn where the reply differs from the pasted text.
    repairs = [repair for part in parts.values() for repair in part.repairs]
    if any(each.dump.has_masked_bytes for each in chosen.values()):
        repairs.append('filled in the masked bytes with "0" (30h)')
    used = {each.dump.place for each in found}
    if unused := [each.place for each in dumps if each.place not in used and not each.is_cdb]:
        repairs.append(f"ignored the other data in {_join(unused)}")
    places = _join([each.dump.place for each in chosen.values()])
    summary = f"read {', '.join(parts)} from {places}, as {_join([each.form for each in chosen.values()])}"

    header = _make_mode_header(parts.pop(MODE_HEADER, None), text, repairs) if KINDS[key] is _MODE else b""
    data = header + b"".join(part.data for part in parts.values())
    return Reply(data, summary, tuple(repairs), all(each.form in PLAIN_FORMS for each in chosen.values()))


def _find_parts(kind: _Kind, dumps: list[Dump], where: str) -> Iterator[_Found]:
    """Yield the parts of all replies of this kind. In a verbose log, a dump answers the CDB before it."""
    cdb = b""
    for dump in dumps:
        if dump.is_cdb:
            cdb = dump.readings[0].data if dump.readings else b""
            continue
        if COMMAND_LINE.search(dump.heading):
            cdb = b""

        line_above = dump.heading.strip().rpartition("\n")[2]
        answers_other_command = cdb and cdb[0] not in kind.operation_codes
        is_other = _OTHER_DATA.search(line_above) or answers_other_command
        for found in () if is_other else _read_dump(kind, dump, where):
            if kind is _MODE and cdb and not found.part.page_control:
                found = replace(found, part=replace(found.part, page_control=PAGE_CONTROLS[cdb[2] >> 6]))
            yield found
        cdb = b""


def _read_dump(kind: _Kind, dump: Dump, where: str) -> list[_Found]:
    """Return the replies or pages of type ``kind`` in ``dump``, or [] if it has none.

    A reading is one way to turn the text into bytes, such as one byte order. The reading that needs the fewest repairs,
    such as filling in missing bytes, is used. Raises UserError for a tie or a damaged dump.
    """
    candidates = [(reading, parts) for reading in dump.readings if (parts := kind.split(reading))]
    if not candidates:
        return []
    if dump.problem:
        raise UserError(f"{where}: {dump.problem}", fix="correct that line, or delete the dump from there on")

    def count_repairs(parts: list[Part]) -> int:
        return sum(len(each.repairs) for each in parts)

    candidates.sort(key=lambda each: count_repairs(each[1]))
    reading, parts = candidates[0]
    for other, other_parts in candidates[1:]:
        if count_repairs(other_parts) == count_repairs(parts) and other.data != reading.data:
            raise UserError(
                f"{where}: {dump.place} can be {reading.form} or {other.form}",
                fix="write the bytes in their order, each as two hexadecimal digits after 0x, and without offsets",
            )

    return [_Found(dump, reading.form, part) for part in parts]


def _select_page_control(found: list[_Found], wanted: str) -> list[_Found]:
    """Keep the wanted values of the mode pages. Unlabelled ones count as changeable only if none are labelled so."""
    has_label = any(each.part.page_control == wanted for each in found)
    accepted = {wanted} if wanted == "changeable" and has_label else {wanted, None}
    selected = [each for each in found if each.part.page_control in accepted]
    has_lost_all_pages = len(selected) < len(found) and all(each.part.name == MODE_HEADER for each in selected)
    return [] if has_lost_all_pages else selected


def _merge(found: list[_Found], where: str) -> dict[str, _Found]:
    """Return the longest copy of each part. Programs often request a reply twice, to learn its length."""
    chosen: dict[str, _Found] = {}
    for each in found:
        earlier = chosen.setdefault(each.part.name, each)
        shorter, longer = sorted((each, earlier), key=lambda copy: (len(copy.part.shown), -len(copy.part.repairs)))
        if not longer.part.shown.startswith(shorter.part.shown):
            raise UserError(
                f"{where}: {each.part.name} occurs twice with different bytes, in"
                f" {_join([earlier.dump.place, each.dump.place])}",
                fix="delete the one that the volume should not report",
            )
        chosen[each.part.name] = longer
    return chosen


def _make_mode_header(part: Part | None, text: str, repairs: list[str]) -> bytes:
    """Return a MODE SENSE(10) header without a length. sg_modes prints the original only in decoded form."""
    if part is not None:
        device_specific = part.data[0]
    elif decoded := _DECODED_MODE_HEADER.search(text):
        device_specific = WRITE_PROTECT * int(decoded[1]) | DPOFUA * int(decoded[2])
    else:
        device_specific = DPOFUA
        repairs.append("filled in the mode header: writable, with FUA")
    return bytes((0, 0, 0, device_specific, 0, 0, 0, 0))


def _explain_absence(key: str, text: str, dumps: list[Dump], where: str) -> UserError:
    """Return the error for a pasted ``text`` that has no reply for ``key``, with the most likely mistake."""
    # A single word with a dot or a slash is probably a file name.
    if re.fullmatch(r"\S{0,255}[./]\S{1,255}", text):
        return UserError(f"{where}: {text!r} is not hexadecimal", fix="to name a file, append _file to the key")

    has_reply = any(kind.split(reading) for kind in KINDS.values() for dump in dumps for reading in dump.readings)
    if not has_reply and find_character_rows(text.splitlines()):
        return UserError(
            f"{where} shows bytes as characters, as od -c does; that form is not supported",
            fix="write each byte as two hexadecimal digits, or omit the key",
        )

    if problem := next((each.problem for each in dumps if each.problem), ""):
        return UserError(f"{where}: {problem}", fix="correct that line, or omit the key")

    readings = [reading for dump in dumps if not dump.is_cdb for reading in dump.readings]
    if not readings:
        fix = "give the bytes of the reply, because decoded text lacks some of them, or omit the key"
        return UserError(f"{where} has no hexadecimal dump", fix=fix)

    # The dump is readable, so it may have been pasted under the wrong key.
    longest = max(readings, key=lambda each: len(each.data))
    other_keys = [name for name, kind in KINDS.items() if kind is not KINDS[key] and kind.split(longest)]
    values = {"mode": " with current values", "changeable": " with changeable values"}.get(key, "")
    fix = f"use it for the key {other_keys[0]}" if other_keys else "give the reply from its first byte, or omit the key"
    return UserError(
        f"{where} has no {KINDS[key].name}{values}; its longest dump starts with {longest.data[:8].hex(' ')}",
        fix=fix,
    )


def _join(items: list[str]) -> str:
    distinct = list(dict.fromkeys(items))
    more = f" and {len(distinct) - _MAX_LISTED} more" if len(distinct) > _MAX_LISTED else ""
    return ", ".join(distinct[:_MAX_LISTED]) + more
