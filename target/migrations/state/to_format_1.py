"""The migration of a state directory from format 5 of the first numbering to format 1. [IO]

That format knew a volume only by its name, derived its WWID from the configuration, and recorded nothing about the
volume of a pair. This step therefore needs the configuration with which the array last ran. Each file gets a volume ID,
and keeps its WWID in the form of a migrated disk.
"""

import json
import logging
import os
import secrets
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

from target.migrations.state.conversion import (
    USE_LAST_CONFIGURATION,
    JsonObject,
    StateConversion,
    WrittenVolume,
    encode,
    rename_keys,
)
from target.runtime.machine_identity import machine_identity

log = logging.getLogger("pairvol.array")

_DEFAULT_IQN = "iqn.2026-11.org.pairvol:array"
_TABLES = """
ALTER TABLE array ADD COLUMN state_count INTEGER NOT NULL DEFAULT 0;
ALTER TABLE peer ADD COLUMN state_count INTEGER NOT NULL DEFAULT 0;
DROP TABLE pair;
DROP TABLE operation;
DROP TABLE persistent_reservation;
CREATE TABLE pair (name TEXT PRIMARY KEY, record TEXT NOT NULL, terms TEXT) STRICT;
CREATE TABLE operation (medium TEXT PRIMARY KEY, record TEXT NOT NULL) STRICT;
CREATE TABLE persistent_reservation (medium TEXT PRIMARY KEY, state TEXT NOT NULL) STRICT;
CREATE TABLE witness_mark (mark INTEGER NOT NULL) STRICT;
CREATE TABLE known_units (nexus TEXT PRIMARY KEY, units TEXT NOT NULL) STRICT;
CREATE TABLE known_disk (medium TEXT PRIMARY KEY, disk TEXT NOT NULL) STRICT;
CREATE TABLE volume_file (file TEXT PRIMARY KEY, served INTEGER NOT NULL) STRICT;
CREATE TABLE medium_at_rest (pair TEXT PRIMARY KEY, size_bytes INTEGER NOT NULL, written INTEGER NOT NULL) STRICT;
"""


@dataclass(frozen=True, slots=True)
class _File:
    """A configured volume that has a file, with the ID that the file has from now on."""

    volume: WrittenVolume
    volume_id: str
    status: os.stat_result
    wwid: str


def convert(state: StateConversion) -> None:
    """Raise UserError if the configuration does not fit the state directory."""
    database = state.database
    _check_configuration(state)
    files = {volume.name: _identify(state, volume) for volume in state.configuration.volumes if volume.file}

    pairs = database.execute("SELECT * FROM pair").fetchall()
    operations = database.execute("SELECT volume, record FROM operation").fetchall()
    reservations = database.execute("SELECT volume, state, file FROM persistent_reservation").fetchall()
    database.executescript(_TABLES)

    for name, text, spelled in reservations:
        if file := _find_file(state, files, name, spelled):
            database.execute("INSERT INTO persistent_reservation VALUES (?, ?)", (file.volume_id, text))
    for name, text in operations:
        record = json.loads(text)
        if file := _find_file(state, files, name, record.pop("file")):
            database.execute("INSERT INTO operation VALUES (?, ?)", (file.volume_id, encode(record)))

    by_pair = {file.volume.pair: file for file in files.values() if file.volume.pair}
    paired = {row[0] for row in pairs if _convert_pair(state, by_pair, *row)}
    for file in files.values():
        if file.volume.pair not in paired:  # the epoch has the WWID of a replica
            database.execute("INSERT INTO known_disk VALUES (?, ?)", (file.volume_id, file.wwid))


def _check_configuration(state: StateConversion) -> None:
    """Raise UserError if the target name, from which the WWIDs follow, is not the one that the array had."""
    written = state.configuration
    if not written.volumes:
        raise state.refuse("its format needs the array's --config or --volume options", USE_LAST_CONFIGURATION)

    # Unless it was configured, the serial number came from the target name, or from the default that --iqn replaced.
    (serial,) = state.database.execute("SELECT serial FROM array").fetchone()
    digests = (sha256(name.encode()).digest()[:4] for name in (written.iqn, _DEFAULT_IQN))
    if serial not in (written.serial, *(str(10_000 + int.from_bytes(each) % 90_000) for each in digests)):
        fix = f'give the --iqn that it last had or, if that is right, set serial = "{serial}" in its configuration'
        raise state.refuse("the array had another target name", fix)

    if not written.iqn:
        log.warning("the default target name has changed; to keep the hosts' logins, add --iqn %s", _DEFAULT_IQN)


def _identify(state: StateConversion, volume: WrittenVolume) -> _File:
    """Give the file of a volume an ID. Raises UserError unless it is the file that the array has served."""
    path = state.path / volume.file
    if not path.is_file():
        raise state.refuse(f"the file {path} of volume {volume.name} is missing", USE_LAST_CONFIGURATION)
    if volume.path is None or volume.path.resolve() != path.resolve():
        fix = "start the array once in that directory, and then give the absolute path"
        raise state.refuse(f"file={volume.file} was relative to the state directory", fix)

    if not (volume_id := state.read_volume_id(volume.file)):
        volume_id = _generate_volume_id(path)
        state.set_volume_id(os.path.abspath(path), volume_id)

    if volume.pair:
        (serial,) = state.database.execute("SELECT serial FROM array").fetchone()
        name = " ".join((*sorted((serial, volume.pair_parameters["peer_serial"])), volume.pair))
    else:
        name = f"{state.configuration.iqn or _DEFAULT_IQN} {volume.name} {volume.file}"
    return _File(volume, volume_id, path.stat(), _encode_identity(sha256(name.encode()).hexdigest()[:16]))


def _generate_volume_id(path: Path) -> str:
    """Return a random ID or, for a file that can store none, the one that the array derives from its place."""
    if os.access(path, os.W_OK) or os.access(path.resolve().parent, os.W_OK):
        return secrets.token_hex(16)
    return sha256(f"{machine_identity()} {path.resolve()}".encode()).hexdigest()[:32]


def _encode_identity(serial: str) -> str:
    """Return the WWID of a migrated disk whose VPD pages 80h and 83h are those of the old LU with this ``serial``."""

    def with_header(first: int, second: int, body: bytes) -> bytes:  # of a VPD page or a designator
        return bytes((first, second)) + len(body).to_bytes(2) + body

    name = f"VIRTUAL DISK {serial}".encode()
    naa = (3 << 60 | int.from_bytes(sha256(name).digest()[:8]) >> 4).to_bytes(8)
    designators = (
        with_header(1, 3, naa)
        + with_header(2, 1, b"PAIRVOL " + name)
        + with_header(3, 8, f"naa.{naa.hex().upper()}\0\0\0\0".encode())
    )
    pages = with_header(0, 0x80, serial.encode()) + with_header(0, 0x83, designators)
    return "disk." + urlsafe_b64encode(b"PAIRVOL VIRTUAL DISK    " + pages).decode()


def _find_file(state: StateConversion, files: dict[str, _File], name: str, spelled: str | None) -> _File | None:
    """Return the file to which a record of the volume ``name`` applies, or None if its data is gone.

    ``spelled`` is the volume's file when the record was made: "" for a volume in memory, and None for any file. A file
    that has left the configuration is added to ``files``.
    """
    if name in files and spelled in (None, files[name].volume.file):
        return files[name]
    if not spelled or not (path := state.path / spelled).is_file():
        return None

    key = f"{name} {spelled}"
    if key not in files and not any(os.path.samestat(path.stat(), each.status) for each in files.values()):
        files[key] = _identify(state, WrittenVolume(name, spelled, path, "", {}))
    return files.get(key)


def _convert_pair(
    state: StateConversion,
    files: dict[str, _File],
    name: str,
    decided: str,
    pair_state: str,
    accepted: str | None,
    equal: int,
    withdrawn: str,
    swap_in_doubt: int,
) -> bool:
    """Store the row of a pair as a record, and return True unless it is SMPL. ``files`` is by the name of the pair."""
    file = files.get(name)
    is_paired = pair_state != "SMPL"
    if file is None:
        if is_paired or accepted:
            raise state.refuse(f"its pair {name} is not configured", USE_LAST_CONFIGURATION)
        return False

    def add_wwid(text: str) -> str:
        epoch = json.loads(text)
        return encode(epoch if epoch["state"] == "SMPL" else epoch | {"disk": file.wwid})

    record: JsonObject = {
        "decided": add_wwid(decided),
        "state": pair_state,
        "accepted": accepted and add_wwid(accepted),
        "equal": bool(equal),
        "withdrawn": json.loads(withdrawn),
        "swap_in_doubt": bool(swap_in_doubt),
    }
    terms = rename_keys(file.volume.pair_parameters, active_active=None, provisioning=None, physical=None)
    terms |= {"volume": file.volume_id, "size_bytes": file.status.st_size}
    row = name, encode({key: value for key, value in record.items() if value}), encode(terms) if is_paired else None
    state.database.execute("INSERT INTO pair VALUES (?, ?, ?)", row)

    at_rest = name, file.status.st_size, file.status.st_mtime_ns
    state.database.execute("INSERT INTO medium_at_rest VALUES (?, ?, ?)", at_rest)
    return is_paired
