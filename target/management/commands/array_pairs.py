"""The pairs of this array and of its peer, as the operations of ``target.management.pair_control`` reach them. [IO]

Nothing here takes the command lock or waits for a connection, so a stuck command or a lost site delays no takeover.
"""

from asyncio import gather
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import CheckCondition, UserError
from storage_model.formats import Message, Request
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairRefused, Restart
from storage_model.pair.states import PairRole, PairState, Refusal, Side
from storage_model.protocol.pair_cdb import (
    PairControlOut,
    PairOption,
    PairOut,
    decode_claim,
    decode_copy_rate,
)
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag, mark_shared_names
from storage_model.snapshot import UNLIMITED_BYTES
from storage_model.standards.scsi_sense_codes import format_sense
from target.api.array_report import ArrayReport
from target.api.commands.pair import PairUsage, ReplicaUsage, UsageRequest
from target.array.quorum_hosts import list_quorum_hosts
from target.configuration.portals import all_portal_groups
from target.management.commands.status_document import UNRESTRICTED_NEXUS
from target.management.execution.context import (
    Context,
    PeerSession,
    require_second_site,
    require_trusted_link,
    step,
)
from target.management.pair_control.access import Rejection
from target.management.pair_control.display import PairUnit
from target.replication.data_path.host_access import AccessCase, classify_access
from target.replication.replica import divergence
from target.replication.resync.images import find_mismatch_snapshot_problem
from target.scsi.commands.pair_control import build_unit_status, read_pair_names, request_change, require_pair
from target.scsi.unit.logical_unit import LogicalUnit

_PEER_CHANGE_SECONDS = 60.0  # longer than the timeouts of the pair itself, so that its refusal arrives


class _PairRequest(Request, frozen=True):
    pair: str


class _ControlRequest(_PairRequest, frozen=True):
    cdb: bytes
    parameter_list: bytes = b""


class _Rejected(Message, frozen=True):
    """The name of a ``Refusal``, or else "" and the text of the error."""

    refusal: str
    text: str


class ArrayPairs:
    """A ``TwoSiteAccess`` for one command. The LUNs of ``remote`` address the peer's replicas of the pairs it names."""

    def __init__(self, context: Context, remote: Mapping[int, str] | None = None) -> None:
        self._context = context
        self._remote = remote or {}

    def at_peer(self, units: Sequence[PairUnit]) -> ArrayPairs:
        return ArrayPairs(self._context, {unit.lun: unit.status.pair_name for unit in units})

    async def find(self, names: Collection[str] = ()) -> list[PairUnit]:
        array = self._context.array
        listed = [(unit, each) for _, unit in sorted(array.units.items()) if (each := read_pair_names(unit))]
        # Include the groups that are named after the selected pairs, so that ``mark_shared_names`` sees them.
        groups = {*names, *(pair for _, (pair, group) in listed if group in names)}
        units = (unit for unit, (pair, group) in listed if not names or pair in names or group in groups)
        found = {unit.lun: build_unit_status(unit, array.sites) for unit in units}
        found = {lun: status for lun, status in found.items() if StatusFlag.CONFIGURED in status.flags}
        return list(map(PairUnit, found, mark_shared_names(found.values()), strict=True))

    async def read_status(self, lun: int) -> PairStatus:
        if lun not in self._remote:
            return build_unit_status(self._require_unit(lun), self._context.array.sites)
        data = await self._require_peer().run(read_status, _PairRequest(self._remote[lun]))
        try:
            return PairStatus.decode(data)
        except ValueError as error:
            raise UserError(str(error), fix="upgrade both arrays to the same version") from None

    async def send(self, lun: int, command: PairControlOut, parameter_list: bytes = b"") -> Rejection | None:
        self._context.require_plan()
        if lun not in self._remote:
            with self._context.job.protected():
                return await _execute(self._context, self._require_unit(lun), command, parameter_list)
        peer = replace(self._require_peer(), timeout_seconds=_PEER_CHANGE_SECONDS)
        rejected = await peer.run(control, _ControlRequest(self._remote[lun], command.encode(), parameter_list))
        return None if rejected is None else Rejection(Refusal.__members__.get(rejected.refusal), rejected.text)

    async def report_array(self, luns: Collection[int] | None = None) -> ArrayReport:
        return self._context.array.report(UNRESTRICTED_NEXUS, luns)

    async def fetch_usage(self, units: Sequence[PairUnit]) -> PairUsage:
        return await gather_usage(self._context, UsageRequest(tuple(unit.status.pair_name for unit in units)))

    async def stop_verify(self, unit: PairUnit) -> None:
        """Abort the verify of a pair, at its primary site. Raises UserError."""
        site = self._context.peer if unit.status.role is PairRole.S_VOL else self._context
        await site.run(stop_verify, _PairRequest(unit.status.pair_name))

    def _require_unit(self, lun: int) -> LogicalUnit:
        if (unit := self._context.array.units.get(lun)) is None:
            raise UserError(f"the volume of LUN {lun} has been removed", fix="see pairvol events")
        return unit

    def _require_peer(self) -> PeerSession:
        peer = self._context.peer
        link = require_second_site(self._context.array).link
        if link.is_up and not link.is_trusted:  # after a link loss, the call reports that
            raise UserError(f"the link to {peer.site} is not authenticated", fix=f"run this command at {peer.site}")
        return peer


async def _execute(
    context: Context, unit: LogicalUnit, command: PairControlOut, parameter_list: bytes
) -> Rejection | None:
    """Execute ``command`` as PAIR CONTROL OUT does for an administrator. Raises VolumeError."""
    if unit.offline is not None and unit.pair is None:
        return Rejection(Refusal.OFFLINE)

    try:
        match command.service_action:
            case PairOut.ACTIVATE if unit.gateway is not None:
                config = context.array.config
                await unit.gateway.activate(all_portal_groups(config.portals, config.portal_groups)[0].tag)
            case action if action is PairOut.ACTIVATE or unit.pair is None:
                return Rejection(Refusal.NOT_CONFIGURED)
            case PairOut.VERIFY:
                require_pair(unit).verify()
            case PairOut.SET_COPY_RATE:
                require_pair(unit).set_copy_rate(decode_copy_rate(parameter_list))
            case _:
                claim = decode_claim(parameter_list) if parameter_list else None
                if not await request_change(unit, command, claim):
                    return Rejection(None, "the volume is reserved by another host")
    except PairRefused as refused:
        return Rejection(refused.refusal)
    except CheckCondition as error:
        code = format_sense(error.sense_key, error.asc_ascq)
        return Rejection(None, f"the command failed with {code}; the array's log has the cause")
    return None


def _find_unit(context: Context, pair: str) -> LogicalUnit:
    for unit in context.array.units.values():
        if unit.pair is not None and unit.pair.pair_name == pair:
            return unit
    raise UserError(f"volume {pair} is offline, or not replicated", fix="see pairvol health")


@step("pair.status", is_read_only=True)
async def read_status(context: Context, request: _PairRequest) -> bytes:
    """Return the data of REPORT PAIR STATUS."""
    require_trusted_link(context.array)  # the status names the owner of a quorum disk
    return build_unit_status(_find_unit(context, request.pair), context.array.sites).encode()


@step("pair.control", needs_lock=False)
async def control(context: Context, request: _ControlRequest) -> _Rejected | None:
    """Swap or verify a pair, or set its copy rate. None of these discards data."""
    command = None
    with suppress(CheckCondition):
        command = PairControlOut.decode(request.cdb.ljust(16, b"\0"))
    if command is None or not _is_harmless(command):
        raise UserError("this pair command must be run at that site", fix="upgrade both arrays to the same version")
    rejection = await _execute(context, _find_unit(context, request.pair), command, request.parameter_list)
    if rejection is None:
        return None
    return _Rejected(rejection.refusal.name if rejection.refusal else "", rejection.text)


def _is_harmless(command: PairControlOut) -> bool:
    if command.service_action is PairOut.SWAP_RESYNC:
        return command.options in PairOption.GROUP | PairOption.NO_COPY and not command.parameter_list_length
    return command.service_action in (PairOut.VERIFY, PairOut.SET_COPY_RATE)


@step("pair.stop-verify", needs_lock=False)
async def stop_verify(context: Context, request: _PairRequest) -> None:
    """Abort the verify of a pair, if one is running."""
    if (found := require_second_site(context.array).controls.get(request.pair)) is not None:
        found.stop_verify(f"cancelled by {context.job.cancelled_by or context.origin}")


async def gather_usage(context: Context, request: UsageRequest) -> PairUsage:
    """Return the usage of the pairs at both sites."""
    at_peer: dict[str, ReplicaUsage] = {}
    with suppress(UserError):  # a peer that does not respond does not vote for a change either
        at_peer = await context.peer.run(read_usage, request)
    return PairUsage(await context.run(read_usage, request), at_peer)


async def _measure_image_rooms(context: Context, pairs: Collection[str]) -> dict[str, int]:
    """Return the room in bytes for the resync image of each of ``pairs`` that has a limit, by name."""
    paired = (each.control for each in context.array.volumes.values() if each.control is not None)
    controls = {each.replica.identity.name: each for each in paired if each.replica.identity.name in pairs}
    rooms = await gather(*(each.measure_image_room() for each in controls.values()))
    return {name: room for name, room in zip(controls, rooms, strict=True) if room != UNLIMITED_BYTES}


@step("pair.usage", is_read_only=True)
async def read_usage(context: Context, request: UsageRequest) -> dict[str, ReplicaUsage]:
    """Return the usage of this array's replicas, by pair name. Offline volumes are omitted."""
    usage = {}
    rooms = await _measure_image_rooms(context, request.pairs)
    for volume in context.array.volumes.values():
        control = volume.control
        if control is None or control.replica.identity.name not in request.pairs:
            continue

        replica = control.replica
        unit = volume.unit
        status = control.status()
        is_served = status.host_service is not HostService.NONE or classify_access(replica) is AccessCase.S_VOL_SPLIT
        hosts = set(context.array.list_initiators(unit.lun) if is_served else ())
        new_wwid_sources = tuple(side for side in (Side.P_VOL, Side.S_VOL) if divergence.needs_new_wwid(replica, side))

        usage[replica.identity.name] = ReplicaUsage(
            tuple(sorted(hosts)),
            divergence.may_lose_writes(replica),
            new_wwid_sources,
            quorum_hosts=list_quorum_hosts(context.array.portal, unit.lun, {})
            if replica.identity.is_won_by_claim
            else (),
            has_registrations=bool(unit.reservation.persistent.registrations),
            needs_resync_image=status.image is not None and status.image.state.is_restore_due,
            out_of_sync_bytes=len(replica.dirty) * REGION_BYTES,
            image_room_bytes=rooms.get(replica.identity.name),
            has_lost_power=replica.record.restart is Restart.LOST_POWER,
            has_taken_over=StatusFlag.PEER_SUPERSEDED in status.flags,
            wwid=unit.identity.linux_wwid,
            stale_hosts=tuple(context.array.server.attachments.list_stale_hosts(unit)),
            mismatch_snapshot_problem=find_mismatch_snapshot_problem(replica, context.array.snapshots),
            is_half_copied=divergence.is_half_copied(replica),
            copy_source=replica.record.committed.source if status.state is PairState.COPY else Side.NONE,
        )
    return usage
