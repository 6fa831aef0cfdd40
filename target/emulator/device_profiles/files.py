"""The loading of a device profile, and of the dumps that it names. [IO]"""

import codecs
import tomllib
from dataclasses import replace
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.toml_errors import explain_toml_error
from target.configuration.schema import Origin, read_table
from target.emulator.device_profiles.profile import DeviceProfile, Notes
from target.emulator.device_profiles.replies import KINDS, read_reply

SHIPPED = {name: Path(__file__).with_name(f"{name}.toml") for name in ("tgt", "lio", "scsi_debug")}
_MAX_FILE_BYTES = 1 << 20


def load_device_profile(name: str, where: str) -> DeviceProfile:
    """Read a shipped profile or a file, and the dump that each ``KEY_file`` in it names. Raises UserError."""
    path = SHIPPED.get(name, Path(name))
    text = _read_text(path, where, f"give {', '.join(SHIPPED)} or a file from pairvol capture")
    try:
        values = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        fix = 'correct that line; a device profile names a dump like this: vpd_file = "vpd.txt"'
        raise explain_toml_error(error, text, name, fix) from None
    if not values:  # as a failed capture leaves it
        raise UserError(f"{where}: {path} is empty", fix="write it with pairvol capture, or name a dump in it")

    # Reduce each dump, pasted or in its own file, to plain hexadecimal. A note reports every interpretation.
    labels = {}
    notes = []
    for key in KINDS:
        file = values.pop(f"{key}_file", None)
        label = labels[key] = f"{name}: {key}" if file is None else f"{name}: {key}_file"
        if file is not None:
            if key in values:
                raise UserError(f"{label} and {key} are both set", fix="omit one of them")
            values[key] = _read_text(path.parent / str(file), label, "give a file, relative to the device profile")

        if isinstance(values.get(key), str):
            reply = read_reply(key, values[key], label)
            values[key] = reply.data.hex()
            if file is not None or reply.repairs or not reply.is_plain:
                notes.append(f"{key}: {'; '.join((reply.summary, *reply.repairs))}")

    if notes and (omitted := [key for key in KINDS if key not in values and key != "changeable"]):
        notes.append(f"{', '.join(omitted)}: not given; filled in with pairvol's own replies")
    profile = read_table(DeviceProfile, values, Origin(name, labels=labels))
    return replace(profile, notes=Notes(tuple(notes)))


def _read_text(path: Path, where: str, fix: str) -> str:
    """Return the text of a file, or the bytes of a binary file in hexadecimal."""
    try:
        if path.stat().st_size <= _MAX_FILE_BYTES and path.is_file():
            return _decode(path.read_bytes())
        reason = "not a regular file of at most 1 MiB"
    except (OSError, ValueError) as error:
        reason = str(error.strerror) if isinstance(error, OSError) else "not a valid path"
    raise UserError(f"{where}: {path}: {reason}", fix=fix)


def _decode(content: bytes) -> str:
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # as PowerShell writes it
        return content.decode("utf-16", "replace")
    if b"\0" in content[:8]:  # every reply has a zero in its header
        return content.hex()
    return content.decode("utf-8-sig", "replace")
