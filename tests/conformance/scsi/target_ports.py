"""Helpers for a bench with target ports 1 and 2, and for REPORT and SET TARGET PORT GROUPS."""

from dataclasses import replace

from storage_model.standards.scsi_target_port_groups import (
    AccessState,
    TargetPortGroup,
    decode_target_port_groups,
    set_target_port_groups,
)
from target.scsi.unit.alua_report import report_groups
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B, Bench

REPORT = "a3 0a 00 00 00 00 00 00 10 00 00 00"
PORT_2_A = replace(NEXUS_A, target_port=2)
PORT_2_B = replace(NEXUS_B, target_port=2)


def with_two_ports(bench: Bench, **states: AccessState) -> Bench:
    """Add port 2 to the bench. Both ports are active/optimized unless ``port_1`` or ``port_2`` gives another state."""
    optimized = AccessState.ACTIVE_OPTIMIZED
    bench.server.port_groups.replace({1: states.get("port_1", optimized), 2: states.get("port_2", optimized)})
    for nexus in bench.lu.announced_groups:  # as if the groups had been configured before the first login
        bench.lu.announced_groups[nexus] = report_groups(bench.server, bench.lu, nexus)
    for nexus in (PORT_2_A, PORT_2_B):
        bench.server.nexus_established(nexus)
        bench.lu.unit_attentions.take(nexus)
    return bench


def set_cdb(length: int) -> bytes:
    return bytes((0xA4, 0x0A, 0, 0, 0, 0)) + length.to_bytes(4, "big") + b"\0\0"


async def set_states(bench: Bench, states: dict[int, int], nexus: object = NEXUS_A) -> None:
    """Send SET TARGET PORT GROUPS and assert GOOD."""
    parameters = set_target_port_groups(states)
    await bench.good(set_cdb(len(parameters)), parameters, nexus=nexus)  # type: ignore[arg-type]


async def report(bench: Bench) -> dict[int, TargetPortGroup]:
    return {group.group: group for group in decode_target_port_groups(await bench.good(REPORT))}
