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
from target.api.array_report import ArrayReport, SessionReport, UnitReport
from target.api.health_report import Health
from target.configuration.config import ArrayConfig
from target.configuration.volume_files import base_directory
from target.iscsi.portal import IscsiPortal
from target.scsi.device_server import DeviceServer
from target.scsi.fault_hooks import FaultHooks
from target.scsi.unit.io_statistics import IoStatistics
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.lun_mask import Privilege

if TYPE_CHECKING:
    from target.array.peer import Peer


def build_array_report(
    config: ArrayConfig,
    since: float,
    server: DeviceServer,
    portal: IscsiPortal,
    get_health: Callable[[Collection[int] | None], Health],
    get_used_bytes: Callable[[str], int | None],
    nexus: ITNexus,
    peer: Peer | None,
    luns: Collection[int] | None,
) -> ArrayReport:
    """Build the status report for ``nexus``.

    ``since`` is the array's start time as a Unix timestamp.
    If LUN masking restricts the nexus, the report has only its visible LUs, its own initiator's sessions, and no
    array-wide problems. A host gets neither the sessions of other initiators nor the locations of backing stores.
    ``get_health`` returns the health of the given LUNs, or of the whole array for None.
    ``luns``, if given, restricts the LUs and the health. It may include volumes that are hidden from hosts.
    """
    visible = server.nexuses.visible_units(nexus)
    if luns is not None:
        visible = {lun: visible[lun] for lun in luns if lun in visible}

    sees_all_luns = not server.nexuses.has_lun_list(nexus)
    is_host = not server.nexuses.permits(nexus, Privilege.MONITOR)
    sees_all_sessions = sees_all_luns and not is_host

    health = get_health(luns if sees_all_sessions else visible.keys())
    summaries = tuple(replace(summary, used_bytes=get_used_bytes(summary.name)) for summary in health.volumes)

    volumes = {volume.lun: volume for volume in config.volumes if volume.lun in visible}
    base = base_directory(config)
    units = []
    for lun, volume in sorted(volumes.items()):
        location = (volume.remote_url or "memory") if volume.file is None else str(base / volume.file)
        shown = "hidden" if is_host else location
        units.append(_build_unit_report(visible[lun], volume.name, shown, server.faults, get_used_bytes))

    sessions = _report_sessions(portal, None if sees_all_sessions else nexus.initiator_name)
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


def enable_statistics(unit: LogicalUnit) -> IoStatistics:
    """Return the I/O counters of an LU. They start at the first call, so that an unobserved array does not count."""
    if unit.io_stats is None:
        unit.io_stats = IoStatistics(time.monotonic)
    return unit.io_stats


def _build_unit_report(
    unit: LogicalUnit, name: str, location: str, faults: FaultHooks, get_used_bytes: Callable[[str], int | None]
) -> UnitReport:
    """Return the report of one LU. The first report starts its I/O counters."""
    statistics = enable_statistics(unit)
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
        statistics.reads.commands,
        statistics.reads.total_bytes,
        statistics.writes.commands,
        statistics.writes.total_bytes,
        faults.list_faults(unit.lun),
        get_used_bytes(name),
        "" if unit.gateway is None else unit.gateway.role,
    )
