"""The status document behind the web UI and the metrics. [IO]"""

import time
from dataclasses import replace
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.protocol.pair_json import pair_as_json
from target.api.array_report import ArrayReport
from target.api.health_report import Health
from target.array.array import Array

UNRESTRICTED_NEXUS = ITNexus("", bytes(6))
"""A nexus that no access rule applies to, so that the report includes every logical unit."""


def report_array(array: Array) -> dict[str, Any]:
    """Return all volumes and sessions of the array, in the form of ``pairvol status -v --json`` without the health."""
    return _omit_health(array.report(UNRESTRICTED_NEXUS))


def _omit_health(report: ArrayReport) -> dict[str, Any]:
    document = replace(report, health=Health()).as_json()  # the health is most of the report
    del document["health"]
    return document


def build_status(array: Array) -> dict[str, Any]:
    """Return the status as a JSON object.

    ``link`` is null without a peer; pairs have the keys of ``pairvol --json``, and the value of their progress bar.
    """
    pairs = []
    for lun, unit in sorted(array.units.items()):
        stored_status = None if unit.offline is None else unit.offline.status
        status = stored_status if unit.pair is None else unit.pair.status()
        if status is not None:
            pairs.append({"lun": lun, **pair_as_json(status), "work_percent": status.work.percent})

    link = None if array.peer is None else {"peer": array.peer.link.hello.peer_serial, "up": array.peer.link.is_up}
    report = array.report(UNRESTRICTED_NEXUS)
    return {
        "array": _omit_health(report),
        "health": report.health.as_json(),
        "link": link,
        "witness": {
            "usable": array.peer is not None and array.peer.is_witness_responding,
            "endpoints": {
                url: not error for url, error in array.remote.witness.endpoint_errors.items() if error is not None
            },
        },
        "pairs": pairs,
        "now": time.time(),
    }
