"""The loading of a device profile, and of the dumps that it names. [IO]"""

import re
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.text import decode_text, parse_toml
from storage_model.process.user_files import open_file, read_limited
from target.configuration.schema import Origin, read_table
from target.emulator.device_profiles.dumps import read_dump
from target.emulator.device_profiles.profile import DeviceProfile

SHIPPED = {name: Path(__file__).with_name(f"{name}.toml") for name in ("tgt", "lio", "scsi_debug")}
MAX_PROFILE_BYTES = 1 << 20
_REPLY_KEYS = ("inquiry", "capacity", "vpd", "mode", "changeable", "commands")
_FILE_NAME = re.compile(r"\S{0,255}[./]\S{1,255}")


def load_device_profile(name: str, where: str) -> DeviceProfile:
    """Read a shipped profile or a file, and the dump that each ``KEY_file`` in it names. Raises UserError."""
    path = SHIPPED.get(name, Path(name))
    text = _read_text(path, where, f"give {', '.join(SHIPPED)} or a file from pairvol capture")
    values = parse_toml(text, name, 'a device profile names a dump like this: vpd_file = "vpd.txt"')
    if not values:  # as a failed capture leaves it
        raise UserError(f"{where}: {path} is empty", fix="write it with pairvol capture, or name a dump in it")

    # Reduce each dump, pasted or in its own file, to plain hexadecimal.
    labels = {}
    for key in _REPLY_KEYS:
        file = values.pop(f"{key}_file", None)
        label = labels[key] = f"{name}: {key}" if file is None else f"{name}: {key}_file"
        if file is not None:
            if key in values:
                raise UserError(f"{label} and {key} are both set", fix="omit one of them")
            values[key] = _read_text(path.parent / str(file), label, "give a file, relative to the device profile")

        if isinstance(dump := values.get(key), str):
            if _FILE_NAME.fullmatch(dump):
                raise UserError(f"{label}: {dump!r} is not hexadecimal", fix="to name a file, append _file to the key")
            values[key] = read_dump(dump, label).hex()

    return read_table(DeviceProfile, values, Origin(name, labels=labels))


def _read_text(path: Path, where: str, fix: str) -> str:
    """Return the text of a file, or the bytes of a binary file in hexadecimal."""
    where = f"{where}: {path}"
    with open_file(path, where, fix=fix, may_be_pipe=False) as file:  # a running array must not wait for a pipe
        content = read_limited(file, where, MAX_PROFILE_BYTES)

    text = decode_text(content, "replace")  # the ASCII column of a dump may have any bytes
    return content.hex() if "\0" in text[:8] else text  # every reply has a zero in its header
