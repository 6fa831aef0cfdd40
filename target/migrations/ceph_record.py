"""The formats of the gateway record of a Ceph image, and of the gateways' heartbeats beside it.

An image's volume ID, its undo record and the names of its snapshots have never changed.
"""

import base64
import json
from collections.abc import Sequence
from typing import Any

from target.migrations.chain import Chain

type _Document = dict[str, Any]


def _convert_hex(digits: str) -> str:
    return base64.b64encode(bytes.fromhex(digits)).decode()


def _convert_nexus(values: Sequence[Any]) -> _Document:
    name, isid, port = values[:3]
    return {"initiator_name": name, "isid": _convert_hex(isid), "target_port": port}


def _convert_reservations(text: str) -> _Document:
    proposal = json.loads(text)
    epoch, number, generation, aptpl, table_text = json.loads(proposal["entry"])
    table = json.loads(table_text)
    state = {
        "registrations": [
            [_convert_nexus(each), {"key": each[3], "all_target_ports": each[4]}] for each in table["registrations"]
        ],
        "reservation_type": table["type"],
        "holder": table["holder"] and _convert_nexus(table["holder"]),
        "generation": generation,
        "aptpl": aptpl,
    }
    effects = {
        "requester": _convert_nexus(proposal["requester"]),
        "tag": proposal["tag"],
        "attentions": [[_convert_nexus(each), each[3]] for each in proposal["attentions"]],
        "aborts": list(map(_convert_nexus, proposal["aborts"])),
    }
    update = {"epoch": epoch, "number": number, "state": state}
    return {"update": update, "previous_version": proposal["after"], "effects": effects}


def _convert_operation(text: str) -> _Document:
    operation: _Document = json.loads(text)
    operation["method"] = operation["method"].lower()
    operation["pattern"] = _convert_hex(operation["pattern"])
    operation["allows_unrestricted_exit"] = operation.pop("unrestricted")
    operation["has_failed"] = operation.pop("failed")
    return operation


def _unnest(record: _Document) -> None:
    """Convert format 1, whose parts were strings of JSON, with bytes in hexadecimal."""
    for member in record["members"].values():
        member["settings"] = member.pop("terms")
    record["reservation_update"] = _convert_reservations(record.pop("table"))
    record["operation"] = _convert_operation(record["operation"]) if record["operation"] else None

    parameters = json.loads(record["parameters"])
    pages = {code: _convert_hex(page) for code, page in parameters.get("pages", {}).items()}
    record["parameters"] = {"pages": pages, "is_started": parameters.get("started")}
    record["exclusive_to"] = record.pop("paired_at")


GATEWAY_RECORD = Chain[_Document](2, {1: _unnest})


def convert_record(text: bytes, name: str) -> bytes | None:
    """Return the record ``name`` in the present format, or None if it has that.

    Raises UserError if a later release has written it, and ValueError if it is damaged.
    """
    try:
        stored, record = json.loads(text), json.loads(text)
        GATEWAY_RECORD.check(record["format"], name)
        if record["format"] == 2 and "paired_at" in record:  # 0.2.0 has renamed this key without a new number
            record["exclusive_to"] = record.pop("paired_at")
        GATEWAY_RECORD.convert(record, record["format"])
    except (LookupError, TypeError, AttributeError, ValueError, RecursionError) as error:
        raise ValueError(f"it is damaged: {error!r:.200}") from None

    record["format"] = GATEWAY_RECORD.latest
    return None if record == stored else json.dumps(record).encode()


def convert_heartbeat(text: bytes) -> bytes:
    """Return a heartbeat in the present format. That of format 1 was a list. Raises ValueError."""
    if not text.startswith(b"["):
        return text
    return json.dumps(dict(zip(("number", "version", "is_serving"), json.loads(text), strict=True))).encode()
