"""Construction of the array status report (LUs, sessions, problems), filtered by the requester's LUN mask. [IO]"""

import os
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.nexus import ITNexus, shorten_name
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
from target.runtime.io_counters import OVERDUE_SECONDS, IoCounters, OperationCounters
from target.scsi.device_server import DeviceServer
from target.scsi.fault_hooks import FaultHooks
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.lun_mask import Privilege
from target.scsi.unit.task import Timing

if TYPE_CHECKING:
    from target.array.peering.peer import Peer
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


def _report_operations(counters: OperationCounters, timings: Sequence[Timing] = ()) -> Operations:
    """Return the report of ``counters``. ``timings`` are those of an LU's tasks, which the counters do not list."""
    wait_seconds = counters.measure_wait(*(since for owner, _, since in timings if owner is counters))
    wait_seconds = round(wait_seconds, 1) if wait_seconds >= OVERDUE_SECONDS else 0.0
    if not ((count := counters.count) or wait_seconds):
        return NO_OPERATIONS

    recent_count, recent_seconds = counters.measure_recent()
    total_seconds = round(counters.total_seconds, 6)
    return Operations(count, counters.total_bytes, total_seconds, recent_count, round(recent_seconds, 6), wait_seconds)


def _report_io(counters: IoCounters, timings: Sequence[Timing] = ()) -> IoReport:
    kinds = counters.reads, counters.writes, counters.flushes
    return IoReport(*(_report_operations(each, timings) for each in kinds))


def _report_keys(state: PersistentReservation) -> list[KeyReport]:
    paths: dict[tuple[str, int], list[ITNexus]] = {}
    for nexus, registration in state.registrations.items():
        paths.setdefault((nexus.initiator_name, registration.key), []).append(nexus)
    kind = str(state.reservation_type)
    return [
        KeyReport(hex(key), host, len(nexuses), kind if any(map(state.is_holder, nexuses)) else "")
        for (host, key), nexuses in sorted(paths.items())
    ]


def _describe_reservation(state: PersistentReservation, scsi2_holder: ITNexus | None) -> tuple[str, str]:
    """Return the fields ``reserved`` and ``holder`` of a ``UnitReport``."""
    if nexus := scsi2_holder or state.scsi2_holder:
        return f"RESERVE by {nexus.initiator_name}", nexus.initiator_name
    if not state.registrations:
        return "", ""

    registered = f"{len(state.registrations)} registered"
    if state.reservation_type is None:
        return f"{registered}, not reserved", ""
    holder = "all registrants" if state.holder is None else state.holder.initiator_name
    return f"{registered}, held by {shorten_name(holder)}", holder  # the list of keys has the type


def _build_unit_report(
    unit: LogicalUnit, name: str, location: str, faults: FaultHooks, served: ServedVolumes, initiator: str | None
) -> UnitReport:
    """Return the report of one LU. It lists the I/O and the keys of ``initiator``, or of all for None."""
    timings = unit.tasks.list_timings()
    hosts = [HostReport(host, _report_io(each, timings)) for host, each in sorted(unit.io_stats.hosts.items())]
    disk = None if (volume := served.get(name)) is None else volume.store.io_counters

    reservation = unit.reservation
    reserved, holder = _describe_reservation(reservation.persistent, reservation.holder)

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
        holder=holder,
    )
