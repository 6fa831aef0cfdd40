"""The migration of a state directory from format 2 to format 4, whose records are plain JSON objects. [IO]

Format 2 had positional lists, JSON inside strings, enums by name and bytes in hexadecimal.
"""

import json
from base64 import b64encode
from typing import Any

from target.migrations.state.conversion import JsonObject, StateConversion, rename_keys
from target.migrations.state.first_catalog import create_catalog
from target.migrations.state.join_tokens import convert_join_tokens

_PAIR_STATES = ("SMPL", "COPY", "PAIR", "PSUS", "PSUE")
_SIDES = ("NONE", "P_VOL", "S_VOL")
_FENCE_LEVELS = {"NEVER": 1, "DATA": 2, "STATUS": 3}
_REGION_BYTES = 64 << 10

_CLOSED_VOLUMES = """
CREATE TABLE IF NOT EXISTS closed_volume (
    volume_id TEXT PRIMARY KEY, name TEXT NOT NULL, size_bytes INTEGER, mtime_ns INTEGER
) STRICT;
REPLACE INTO closed_volume
    SELECT json_extract(parameters, '$.volume'), json_extract(parameters, '$.volume_name'), size_bytes, mtime_ns
    FROM file_stat JOIN pair ON pair.name = file_stat.pair WHERE parameters IS NOT NULL;
DROP TABLE file_stat;
"""


def convert(state: StateConversion) -> None:
    """Raise UserError if a drop-in cannot be converted."""
    convert_join_tokens(state)
    create_catalog(state)
    if not state.has_table("array"):  # it has never started
        return

    state.convert_column("pair", "record", _convert_pair)
    state.convert_column("pair_reservation", "committed", _convert_update)
    state.convert_column("pair_reservation", "prepared", _convert_proposal)
    state.convert_column("persistent_reservation", "state", lambda record: _convert_reservation(record, 0, True))
    state.convert_column("operation", "record", _convert_operation)
    state.convert_column("lun_mapping", "nexus", lambda nexuses: _convert_nexus(*nexuses[0]))
    state.convert_column("snapshot", "record", _convert_snapshot)
    state.database.executescript(_CLOSED_VOLUMES)


def _convert_bytes(digits: str) -> str:
    return b64encode(bytes.fromhex(digits)).decode()


def _convert_nexus(name: str, isid: str, port: int) -> JsonObject:
    return {"initiator_name": name, "isid": _convert_bytes(isid), "target_port": port}


def _convert_pair(record: JsonObject) -> JsonObject:
    return record | {
        "committed": _convert_epoch(record["committed"]),
        "prepared": _convert_epoch(record["prepared"]) if "prepared" in record else None,
        "state": _PAIR_STATES.index(record["state"]),
        "withdrawn": [_convert_nexus(*nexus) for nexus in record.get("withdrawn", ())],
    }


def _convert_epoch(text: str) -> JsonObject:
    epoch = rename_keys(json.loads(text), forced="is_forced")
    owner = epoch["owner"]
    return epoch | {
        "state": _PAIR_STATES.index(epoch["state"]),
        "source": _SIDES.index(epoch["source"]),
        "fence": _FENCE_LEVELS[epoch["fence"]],
        "owner": owner and {"serial": owner[0], "nexus": _convert_nexus(*owner[1:])},
    }


def _convert_reservation(record: JsonObject, generation: int, aptpl: bool) -> JsonObject:
    return {
        "registrations": [
            [_convert_nexus(*nexus), {"key": key, "all_target_ports": all_target_ports}]
            for *nexus, key, all_target_ports in record["registrations"]
        ],
        "reservation_type": record["type"],
        "holder": record["holder"] and _convert_nexus(*record["holder"]),
        "generation": generation,
        "aptpl": aptpl,
    }


def _convert_update(fields: list[Any]) -> JsonObject:
    epoch, number, generation, aptpl, text = fields
    return {"epoch": epoch, "number": number, "state": _convert_reservation(json.loads(text), generation, aptpl)}


def _convert_proposal(record: JsonObject) -> JsonObject:
    effects = {
        "requester": _convert_nexus(*record["requester"]),
        "tag": record["tag"],
        "attentions": [[_convert_nexus(*nexus), code] for *nexus, code in record["attentions"]],
        "aborts": [_convert_nexus(*nexus) for nexus in record["aborts"]],
    }
    update = _convert_update(json.loads(record["entry"]))
    return {"update": update, "previous_version": record["after"], "effects": effects}


def _convert_operation(record: JsonObject) -> JsonObject:
    converted = {"method": record["method"].lower(), "pattern": _convert_bytes(record["pattern"])}
    return rename_keys(record, unrestricted="allows_unrestricted_exit", failed="has_failed") | converted


def _convert_snapshot(record: JsonObject) -> JsonObject:
    is_half_restored = record["state"] == "restoring" or (record["state"] == "invalid" and record["is_restore_failed"])
    if export := record["export"]:
        whole_bytes = -(-record["size_bytes"] // _REGION_BYTES) * _REGION_BYTES  # a writable export had no quota
        export = rename_keys(export, is_writable=None) | {"quota_bytes": whole_bytes if export["is_writable"] else 0}
    return rename_keys(record, is_restore_failed=None) | {"export": export, "restore": {} if is_half_restored else None}
