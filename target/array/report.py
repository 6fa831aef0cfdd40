"""Construction of the array status report (LUs, sessions, problems), filtered by the requester's LUN mask. [IO]"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.nexus import ITNexus
from storage_model.process.version import VERSION
from storage_model.protocol.pair_cdb import is_host_name
from storage_model.reservations.persistent import PersistentReservation
from target.api.array_report import (
    NO_OPERATIONS,
    ArrayReport,
    HostReport,
    IoReport,
    KeyReport,
    Operations,
    SessionReport,
    UnitReport,
)
from target.api.health_report import Health
from target.api.site_facts import Service
from target.configuration.config import ArrayConfig
from target.configuration.volume_files import base_directory
from target.iscsi.portal import IscsiPortal
from target.runtime.io_counters import IoCounters, OperationCounters
from target.scsi.device_server import DeviceServer
from target.scsi.fault_hooks import FaultHooks
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.lun_mask import Privilege

if TYPE_CHECKING:
    from target.array.peer import Peer
    from target.array.volumes import ServedVolumes

_NO_IO = IoReport()


def build_array_report(
    config: ArrayConfig,
    since: float,
    server: DeviceServer,
    portal: IscsiPortal,
    get_health: Callable[[Collection[int] | None], Health],
    served: ServedVolumes,
    nexus: ITNexus,
    peer: Peer | None,
    luns: Collection[int] | None,
) -> ArrayReport:
    """Build the status report for ``nexus``.

    ``since`` is the array's start time as a Unix timestamp.
    If LUN masking restricts the nexus, the report has only its visible LUs, its own initiator's sessions, and no
    array-wide problems. A host gets neither the sessions, I/O and keys of other initiators nor the locations of backing
    stores.
    ``get_health`` returns the health of the given LUNs, or of the whole array for None.
    ``luns``, if given, restricts the LUs and the health. It may include volumes that are hidden from hosts.
    """
    visible = server.nexuses.visible_units(nexus)
    if luns is not None:
        visible = {lun: visible[lun] for lun in luns if lun in visible}

    sees_all_luns = not server.nexuses.has_lun_list(nexus)
    is_host = not server.nexuses.permits(nexus, Privilege.MONITOR)
    sees_all_sessions = sees_all_luns and not is_host
    initiator = None if sees_all_sessions else nexus.initiator_name
    get_used_bytes = served.usage.get_used_bytes

    health = get_health(luns if sees_all_sessions else visible.keys())
    summaries = tuple(replace(summary, used_bytes=get_used_bytes(summary.name)) for summary in health.volumes)

    volumes = {volume.lun: volume for volume in config.volumes if volume.lun in visible}
    base = base_directory(config)
    services = {summary.lun: summary.service[0] for summary in summaries if summary.service}
    units = []
    for lun, volume in sorted(volumes.items()):
        location = (volume.remote_url or "memory") if volume.file is None else str(base / volume.file)
        shown = "hidden" if is_host else location
        unit = _build_unit_report(visible[lun], volume.name, shown, server.faults, served, initiator)
        units.append(replace(unit, service=services.get(lun, Service.UNKNOWN)))

    sessions = _report_sessions(portal, initiator)
    return ArrayReport(
        config.iqn,
        config.serial,
        VERSION,
        since,
        time.time(),
        tuple(units),
        tuple(sessions),
        health.list_causes() if sees_all_luns else (),
        peer.link.is_up if peer is not None and sees_all_luns else None,
        peer.pairs.only_here if peer is not None and sees_all_luns else (),
        replace(health, volumes=summaries),
        state_dir="" if is_host or config.state_dir is None else os.path.abspath(config.state_dir),
        link_round_trips=NO_OPERATIONS if peer is None else _report_operations(peer.link.traffic.round_trips),
        allowed_hosts=tuple(filter(is_host_name, portal.access.list_named_hosts())) if sees_all_sessions else (),
    )


def _report_sessions(portal: IscsiPortal, initiator: str | None) -> list[SessionReport]:
    """Return the sessions of ``initiator``, or those of all initiators for None."""
    return [
        SessionReport(
            nexus.initiator_name,
            nexus.isid.hex(),
            connection.peer,
            connection.portal_group_tag,
            connection.session.login_time,
            is_host_name(nexus.initiator_name),
        )
        for connection in portal.logged_in
        if (nexus := connection.nexus) is not None and initiator in (None, nexus.initiator_name)
    ]


def _report_operations(counters: OperationCounters) -> Operations:
    if not (count := counters.count):
        return NO_OPERATIONS
    recent_count, recent_seconds = counters.measure_recent()
    total_seconds = round(counters.total_seconds, 6)
    return Operations(count, counters.total_bytes, total_seconds, recent_count, round(recent_seconds, 6))


def _report_io(counters: IoCounters) -> IoReport:
    return IoReport(*map(_report_operations, (counters.reads, counters.writes, counters.flushes)))


def _report_keys(state: PersistentReservation) -> list[KeyReport]:
    paths: dict[tuple[str, int], list[ITNexus]] = {}
    for nexus, registration in state.registrations.items():
        paths.setdefault((nexus.initiator_name, registration.key), []).append(nexus)
    kind = str(state.reservation_type)
    return [
        KeyReport(hex(key), host, len(nexuses), kind if any(map(state.is_holder, nexuses)) else "")
        for (host, key), nexuses in sorted(paths.items())
    ]


def _build_unit_report(
    unit: LogicalUnit, name: str, location: str, faults: FaultHooks, served: ServedVolumes, initiator: str | None
) -> UnitReport:
    """Return the report of one LU. It lists the I/O and the keys of ``initiator``, or of all for None."""
    hosts = [HostReport(host, _report_io(counters)) for host, counters in sorted(unit.io_stats.hosts.items())]
    disk = None if (volume := served.get(name)) is None else volume.store.io_counters

    reservation = unit.reservation
    reserved = str(reservation.persistent) if reservation.persistent.is_in_use else ""
    if reservation.holder is not None:
        reserved = f"RESERVE by {reservation.holder.initiator_name}"

    return UnitReport(
        unit.lun,
        name,
        unit.volume.size_bytes,
        unit.block_length,
        location if unit.gateway is None else f"{location} ({unit.gateway.role})",
        "" if unit.pair is None else unit.pair.pair_name,
        reserved,
        sum(each.io.reads.count for each in hosts),
        sum(each.io.reads.total_bytes for each in hosts),
        sum(each.io.writes.count for each in hosts),
        sum(each.io.writes.total_bytes for each in hosts),
        faults.list_faults(unit.lun),
        served.usage.get_used_bytes(name),
        "" if unit.gateway is None else unit.gateway.role,
        tuple(each for each in hosts if each.io != _NO_IO and initiator in (None, each.host)),
        _NO_IO if disk is None else _report_io(disk),
        tuple(each for each in _report_keys(reservation.persistent) if initiator in (None, each.host)),
    )
