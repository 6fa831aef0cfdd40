"""The migration of a state directory from format 1 to format 2, which renamed most tables and fields. [IO]"""

import json
import os
from functools import partial

from target.migrations.state.conversion import USE_LAST_CONFIGURATION, JsonObject, StateConversion, encode, rename_keys

_RENAMES = """
ALTER TABLE pair RENAME COLUMN terms TO parameters;
ALTER TABLE array RENAME COLUMN state_count TO generation;
ALTER TABLE peer RENAME COLUMN state_count TO generation;
ALTER TABLE witness_mark RENAME COLUMN mark TO generation;
ALTER TABLE witness_mark RENAME TO witness_generation;
ALTER TABLE operation RENAME COLUMN medium TO volume_id;
ALTER TABLE pair_reservation RENAME COLUMN decided TO committed;
ALTER TABLE pair_reservation RENAME COLUMN accepted TO prepared;
ALTER TABLE known_units RENAME COLUMN units TO wwids;
ALTER TABLE known_units RENAME TO lun_mapping;
ALTER TABLE persistent_reservation RENAME COLUMN medium TO volume_id;
ALTER TABLE known_disk RENAME COLUMN medium TO volume_id;
ALTER TABLE known_disk RENAME COLUMN disk TO wwid;
ALTER TABLE known_disk RENAME TO retained_wwid;
ALTER TABLE medium_at_rest RENAME COLUMN written TO mtime_ns;
ALTER TABLE medium_at_rest RENAME TO file_stat;
ALTER TABLE volume_file ADD COLUMN volume_id TEXT NOT NULL DEFAULT '';
ALTER TABLE volume_file ADD COLUMN size_bytes INTEGER NOT NULL DEFAULT 0;
"""


def convert(state: StateConversion) -> None:
    """Raise UserError if the configuration lacks a pair, because only that says whether it is active/active."""
    database = state.database
    database.executescript(_RENAMES)

    _record_files(state)

    for name, record, terms in database.execute("SELECT name, record, parameters FROM pair").fetchall():
        parameters = terms and _complete_parameters(state, name, json.loads(terms))
        converted = _convert_pair(json.loads(record), parameters["size_bytes"] if parameters else 0)
        row = name, encode(converted), parameters and encode(parameters)
        database.execute("REPLACE INTO pair VALUES (?, ?, ?)", row)


def _record_files(state: StateConversion) -> None:
    """Store the ID and the size of each regular file. One with an unknown ID could be a copy, and gets a new WWID."""
    files = dict(state.database.execute("SELECT file, served FROM volume_file").fetchall())
    for volume in state.configuration.volumes:  # it may have been moved
        if volume.path is None or volume.path.is_relative_to("/dev"):
            continue
        name = os.path.abspath(volume.path).removeprefix(os.path.join(os.path.abspath(state.path), ""))
        if files.setdefault(name, False) and not volume.path.exists():
            fix = "mount its file system or, if it is lost, create an empty file there"
            raise state.refuse(f"volume file {volume.path} is missing", fix)

    for name, is_served in files.items():
        if volume_id := state.read_volume_id(name):
            row = name, is_served, volume_id, (state.path / name).stat().st_size
            state.database.execute("REPLACE INTO volume_file VALUES (?, ?, ?, ?)", row)


def _complete_parameters(state: StateConversion, pair: str, terms: JsonObject) -> JsonObject:
    configured = next((each.pair_parameters for each in state.configuration.volumes if each.pair == pair), None)
    if configured is None:
        raise state.refuse(f"its pair {pair} is not configured", USE_LAST_CONFIGURATION)

    # The sites may differ in "reads". They agree on the safe mode here, and on any other after they have connected.
    added = {key: configured[key] for key in ("provisioning", "physical")}
    return terms | added | {"stretched": configured["active_active"], "reads": "confirmed"}


def _convert_pair(record: JsonObject, size_bytes: int) -> JsonObject:
    convert_epoch = partial(_convert_epoch, size_bytes=size_bytes)
    return rename_keys(
        record | {key: convert_epoch(record[key]) for key in ("decided", "accepted") if key in record},
        decided="committed",
        accepted="prepared",
        equal="was_in_sync",
        turned_back="rolled_back",
        lost="disk_failed",
        since="suspended_at",
    )


def _convert_epoch(text: str, size_bytes: int) -> str:
    names = {"p": "p_serial", "arm": "should_arm", "outdated": "superseded", "disk": "wwid", "disk_at": "wwid_holder"}
    epoch = rename_keys(json.loads(text), **names)
    return encode(epoch if epoch["state"] == "SMPL" else epoch | {"size_bytes": size_bytes})
