"""PAIR CONTROL IN and OUT: the vendor commands of the shim and the CLI (patent ¶31, Figure 4). [C]

A rejected request ends with CHECK CONDITION. ``storage_model.pair.states.Refusal`` has a sense code for each reason.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum

from storage_model.errors import CheckCondition, UserError
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.pair_cdb import (
    PairControlOut,
    PairIn,
    PairName,
    PairOption,
    PairOut,
    decode_claim,
    decode_copy_rate,
    decode_pair_control_in,
    encode_pair_names,
)
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer, VolumeError
from target.scsi.commands.reserve import reservation_conflict
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.logical_unit import LogicalUnit, PairCoordinator
from target.scsi.unit.lun_mask import Privilege
from target.scsi.unit.task import TaskOutcome

log = logging.getLogger("pairvol.faults")

_VERBS = {
    PairOut.CREATE: PairVerb.CREATE,
    PairOut.SPLIT: PairVerb.SPLIT,
    PairOut.RESYNC: PairVerb.RESYNC,
    PairOut.SWAP_RESYNC: PairVerb.SWAP_RESYNC,
    PairOut.DELETE: PairVerb.DELETE,
    PairOut.TAKEOVER: PairVerb.TAKEOVER,
}
_ACTIONS_WITH_CLAIM = (PairOut.RESYNC, PairOut.SWAP_RESYNC, PairOut.TAKEOVER)
_ARBITRATION_ACTIONS = (PairOut.RESYNC, PairOut.SWAP_RESYNC, PairOut.WITHDRAW)
_LOCAL_ACTIONS = (PairOut.VERIFY, PairOut.SET_COPY_RATE, PairOut.SET_FAULTS, PairOut.ACTIVATE)
_RECOVERY_VERBS = {PairVerb.RESYNC: PairVerb.RECOVER, PairVerb.SWAP_RESYNC: PairVerb.SWAP_RECOVER}


async def pair_control_in(context: CommandContext) -> TaskOutcome:
    """Execute REPORT PAIR STATUS (step 113 of patent Figure 5), REPORT ARRAY or REPORT PAIR NAMES."""
    action, allocation_length = decode_pair_control_in(context.cdb)
    if action is PairIn.REPORT_ARRAY:
        nexus = context.task.nexus
        report = replace(context.server.build_report(nexus), is_read_only=context.server.nexuses.is_read_only(nexus))
        return context.data_in(report.encode(), allocation_length)
    if action is PairIn.REPORT_PAIR_NAMES:
        return context.data_in(encode_pair_names(_list_pair_names(context)), allocation_length)
    return context.data_in(build_unit_status(context.lu, context.server.sites).encode(), allocation_length)


def build_unit_status(lu: LogicalUnit, names: SiteNames) -> PairStatus:
    """Return the status of a logical unit's pair, which is the stored one while the volume is offline."""
    stored = None if lu.offline is None else lu.offline.status
    status = lu.pair.status() if lu.pair is not None else stored or _unpaired_status(lu)
    stale = min(len(lu.stale_nexuses), 0xFFFF)
    return replace(status, stale_lun_sessions=stale, site=names.site, peer_site=names.peer_site)


def read_pair_names(lu: LogicalUnit) -> tuple[str, str] | None:
    """Return the names of a logical unit's pair and of its group, or None if it has no pair."""
    stored = None if lu.offline is None else lu.offline.status
    pair = stored if lu.pair is None else lu.pair
    return None if pair is None else (pair.pair_name, pair.group_name)


def _list_pair_names(context: CommandContext) -> list[PairName]:
    units = context.server.nexuses.get_host_units(context.task.nexus)
    return [(lun, *names) for lun, unit in units.items() if (names := read_pair_names(unit))]


async def pair_control_out(context: CommandContext) -> TaskOutcome:
    """Execute PAIR CONTROL OUT. Requests with an ownership claim are steps 114 and 115 of patent Figure 5."""
    command = PairControlOut.decode(context.cdb)
    log_outcome = context.server.audit_pair_control(context.task.nexus, context.lu, command)
    try:
        outcome = await _execute(context, command)
    except BaseException as error:
        log_outcome(error)
        raise
    log_outcome(None if outcome.status == ScsiStatus.GOOD else "the volume is reserved by another host")
    return outcome


async def _execute(context: CommandContext, command: PairControlOut) -> TaskOutcome:
    """Authorize and execute a PAIR CONTROL OUT: a local action, a WITHDRAW, or a change of the pair's state.

    A refusal of the pair is raised as ``CheckCondition``.
    """
    lu = context.lu
    command = _authorize(context, command)
    if lu.offline is not None and lu.pair is None:
        raise _map_refusal(Refusal.OFFLINE)
    if command.service_action in _LOCAL_ACTIONS:
        return await _execute_local_action(context, command)

    # A claim is the I_T nexus of the host that asks to own the quorum volume.
    claim = None
    if command.parameter_list_length:
        claim = decode_claim(context.parameter_list(command.parameter_list_length))
    if command.service_action is PairOut.WITHDRAW:
        await _withdraw(lu, claim)
        return TaskOutcome(transfer_length_bytes=command.parameter_list_length)
    if claim is not None and context.server.nexuses.is_read_only_host(claim.initiator_name):
        return reservation_conflict(context)  # not even an administrator can make that host the owner

    try:
        pair = require_pair(lu)
        if PairOption.GROUP in command.options or command.service_action is PairOut.TAKEOVER:
            _check_group_visible(context, pair)
        if command.service_action is PairOut.CREATE and PairOption.OVERWRITE not in command.options:
            with _refusing_if_isolated(lu):
                await pair.check_overwrite(_build_request(command, claim, pair.serial), context.task.nexus)
        if not await request_change(lu, command, claim):
            return reservation_conflict(context)
    except PairRefused as refused:
        raise _map_refusal(refused.refusal) from None

    # The requester of the change needs no unit attention (SPC-4 5.15.2.7).
    lu.unit_attentions.clear(context.task.nexus, AscAscq.ASYMMETRIC_ACCESS_STATE_CHANGED)
    return TaskOutcome(transfer_length_bytes=command.parameter_list_length)


def require_pair(lu: LogicalUnit) -> PairCoordinator:
    """Return the pair of a logical unit. Raises PairRefused if it has none."""
    if lu.pair is None:
        raise PairRefused(Refusal.NOT_CONFIGURED)
    return lu.pair


async def request_change(lu: LogicalUnit, command: PairControlOut, claim: ITNexus | None) -> bool:
    """Change the state of a pair for an authorized sender. Return False if ``claim`` conflicts with a reservation.

    ``claim`` is the I_T nexus of a host that requests ownership of the quorum volume with this change, or None.

    Raises PairRefused, VolumeError, or CheckCondition for an invalid command.
    """
    pair = require_pair(lu)
    request = _build_request(command, claim, pair.serial)
    if pair.replicates_reserve and claim is not None:
        if request.verb is not PairVerb.TAKEOVER:
            raise PairRefused(Refusal.NOT_QUORUM)
        # An active/active volume needs no claim, because the next RESERVE decides which host gets it.
        request = replace(request, claim=None)
        claim = None

    if claim is not None:
        return await _request_with_claim(lu, pair, request, claim)
    if request.verb is PairVerb.DELETE:
        pair.check_half_copy(request)  # an unconfigured pair would lack the inconsistent flag
    if request.is_repair and PairOption.OVERWRITE not in command.options:
        await pair.keep_mismatches(request)
    with _refusing_if_isolated(lu):
        await pair.request(request)
    return True


async def _request_with_claim(lu: LogicalUnit, pair: PairCoordinator, request: PairRequest, claim: ITNexus) -> bool:
    """Reserve a quorum volume for the host ``claim``, then request the pair change. Return False for a conflict."""
    # A host that wins must find the LU reserved, so the reservation precedes the pair's decision.
    reserved = await _reserve_for_claim(lu, claim)
    if reserved is _ClaimReservation.CONFLICT:
        return False

    with _refusing_if_isolated(lu):
        try:
            await pair.request(request)
        except PairRefused:
            is_reserved_by_takeover = request.verb is PairVerb.TAKEOVER and reserved is _ClaimReservation.ACQUIRED
            if is_reserved_by_takeover and lu.reservation.holder is claim:
                # Release the reservation of a failed TAKEOVER, because no other command would. The identity test spares
                # a later RESERVE, whose holder is a different object. The reservation of a RESYNC claim represents its
                # host's RESERVE and is released by WITHDRAW.
                lu.reservation.drop(claim)
            raise

    lu.io_stats.claims_won += 1
    return True


@contextmanager
def _refusing_if_isolated(lu: LogicalUnit) -> Iterator[None]:
    """Raise PairRefused instead of a VolumeError that the failure of the state directory explains."""
    try:
        yield
    except VolumeError:
        if lu.pair is not None and lu.pair.status().is_isolated:
            raise PairRefused(Refusal.ISOLATED) from None
        raise


def _authorize(context: CommandContext, command: PairControlOut) -> PairControlOut:
    """Return the command to execute for ``command``. Raises CheckCondition if the sender may not send it.

    Pair control ignores reservations and can overwrite the volume, so it would let a fenced host roll a volume back.
    """
    server = context.server
    nexus = context.task.nexus
    if server.nexuses.permits(nexus, Privilege.CONTROL_PAIRS) or _is_shim_arbitration(context, command):
        return command
    if server.nexuses.is_read_only(nexus):
        raise CheckCondition(SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED)
    if command.service_action is PairOut.SPLIT and not command.options:
        return _authorize_split_by_owner(context, command)
    raise _map_refusal(Refusal.NOT_ADMIN)


def _authorize_split_by_owner(context: CommandContext, command: PairControlOut) -> PairControlOut:
    """Let the owner of an active/passive quorum disk arm it (patent Figure 10). Raises CheckCondition for other hosts.

    The returned command is bound to the current epoch, so that it cannot arm the disk after another host has won it.
    """
    pair = context.lu.pair
    nexus = context.task.nexus
    if pair is None or pair.replicates_reserve or context.server.nexuses.bypasses_shim(nexus):
        raise _map_refusal(Refusal.NOT_ADMIN)
    if not pair.is_acting_owner(nexus):
        raise _map_refusal(Refusal.NOT_ADMIN)

    status = pair.status()
    if command.expected_epoch not in (0, status.epoch):
        raise _map_refusal(Refusal.EPOCH_CHANGED)
    if status.state is PairState.COPY:
        raise _map_refusal(Refusal.COPYING)  # arming needs equal replicas
    return replace(command, expected_epoch=status.epoch)


def _is_shim_arbitration(context: CommandContext, command: PairControlOut) -> bool:
    """Return True if ``command`` is a claim or a WITHDRAW that a shim sends for its own host.

    A fenced host can read its shim's secret, so these commands must achieve no more than its own RESERVE and RELEASE.
    """
    server = context.server
    nexus = context.task.nexus
    lu = context.lu
    if command.service_action not in _ARBITRATION_ACTIONS or command.options or not command.parameter_list_length:
        return False

    host = decode_claim(context.parameter_list(command.parameter_list_length))
    if not server.transports.is_shim_of(nexus, host):
        return False
    if command.service_action is PairOut.WITHDRAW:
        return True  # a shim also withdraws if it cannot read the kind of the volume, or if its host has disconnected

    is_quorum = lu.pair is not None and lu.pair.is_quorum
    # Only the claim of a logged-in host reserves the LU, and so fails if that host is fenced.
    is_logged_in = host in lu.unit_attentions.nexuses and not server.nexuses.bypasses_shim(host)
    return is_quorum and is_logged_in and not server.nexuses.is_read_only(host)


def _check_group_visible(context: CommandContext, pair: PairCoordinator) -> None:
    """Reject a command for a whole consistency group if LUN masking hides any LU of that group from the sender.

    This check is not applied to a host's ownership claim on a quorum volume without the GROUP option. Such a claim is
    meant to affect the whole group.
    """
    group = pair.group_name
    for unit in context.server.nexuses.hidden_units(context.task.nexus):
        if unit.pair is not None and unit.pair.group_name == group:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS)


async def _execute_local_action(context: CommandContext, command: PairControlOut) -> TaskOutcome:
    """Execute VERIFY, SET COPY RATE, SET FAULTS or ACTIVATE, which need no agreement with the peer."""
    # These actions use no options, fence level or epoch. invalid_field takes the offset in the CDB.
    if command.options or command.fence is not None:
        raise invalid_field(2 if command.options else 3)
    if command.expected_epoch:
        raise invalid_field(4)

    length = command.parameter_list_length
    if length and command.service_action in (PairOut.ACTIVATE, PairOut.VERIFY):
        raise invalid_field(10)
    parameters = context.parameter_list(length) if length else b""

    if command.service_action is PairOut.SET_FAULTS:
        _set_faults(context, parameters)
    elif command.service_action is PairOut.ACTIVATE:
        if context.lu.gateway is None:
            raise _map_refusal(Refusal.NOT_CONFIGURED)
        await context.lu.gateway.activate(context.task.nexus.target_port)
    elif command.service_action is PairOut.VERIFY:
        try:
            require_pair(context.lu).verify()
        except PairRefused as refused:
            raise _map_refusal(refused.refusal) from None
    else:  # SET COPY RATE
        rate = decode_copy_rate(parameters)
        if context.lu.pair is None:
            raise _map_refusal(Refusal.NOT_CONFIGURED)
        context.lu.pair.set_copy_rate(rate)
    return TaskOutcome(transfer_length_bytes=length)


class _FaultsDisabled(CheckCondition):
    """The refusal of SET FAULTS. Its text is for the event, because the sense code would suggest an access rule."""

    def __str__(self) -> str:
        return "fault injection is disabled; it needs an array that runs with --allow-faults"


def _set_faults(context: CommandContext, parameter_list: Buffer) -> None:
    faults = context.server.faults
    lun = context.lu.lun
    if not faults.allows_set_faults:
        raise _FaultsDisabled(SenseKey.ILLEGAL_REQUEST, AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS)
    try:
        faults.set_faults(lun, bytes(parameter_list).decode())
    except (UserError, UnicodeDecodeError) as error:
        log.info("LUN %d: SET FAULTS refused: %s", lun, error)
        invalid = AscAscq.INVALID_FIELD_IN_PARAMETER_LIST
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, invalid, field_pointer=0, in_parameter_list=True) from None


async def _withdraw(lu: LogicalUnit, claim: ITNexus | None) -> None:
    """Execute WITHDRAW for a host that failed to win a quorum volume (step 116 of patent Figure 5).

    Releases the SCSI-2 reservation of the nexus ``claim`` at this array, and withdraws its claim to own the pair.
    """
    if claim is None:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)  # WITHDRAW requires a claim
    lu.reservation.drop(claim)
    lu.io_stats.claims_withdrawn += 1
    if lu.pair is not None:
        await lu.pair.withdraw(claim)


class _ClaimReservation(Enum):
    """The result of reserving the logical unit for the nexus named in a claim."""

    CONFLICT = "another nexus holds it"
    UNCHANGED = "already held by the claimant, or the claimant is not logged in"
    ACQUIRED = "newly reserved for the claimant"


async def _reserve_for_claim(lu: LogicalUnit, claim: ITNexus) -> _ClaimReservation:
    """Ensure that ``claim``, the nexus that claims a quorum volume, holds the SCSI-2 reservation of the LU.

    The host's RESERVE has already succeeded here (step 112 of patent Figure 5), but a late WITHDRAW from an earlier
    attempt may have released it. A host that gets GOOD status must find the LU reserved. Later commands from the
    claimant's own session are ordered after this step. Returns CONFLICT if another nexus has reserved the LU.
    """
    if claim not in lu.unit_attentions.nexuses:
        return _ClaimReservation.UNCHANGED  # not logged in: a reservation would never be released
    async with lu.aptpl.lock:
        held = lu.reservation.holder == claim
        if not lu.reservation.reserve(claim):
            return _ClaimReservation.CONFLICT
        return _ClaimReservation.UNCHANGED if held else _ClaimReservation.ACQUIRED


def _build_request(command: PairControlOut, claim: ITNexus | None, serial: str) -> PairRequest:
    """Translate a PAIR CONTROL OUT into a request of the array ``serial``. Raises INVALID FIELD IN CDB."""
    if claim is not None and command.service_action not in _ACTIONS_WITH_CLAIM:
        raise invalid_field(10)

    # A resync that names its source (--good) is a recovery.
    verb = _VERBS[command.service_action]
    if command.good_side is not Side.NONE:
        if verb not in _RECOVERY_VERBS:
            raise invalid_field(2)
        verb = _RECOVERY_VERBS[verb]

    return PairRequest(
        verb,
        serial,
        command.expected_epoch,
        claim,
        command.fence,
        command.good_side,
        s_vol_writable=PairOption.S_VOL_WRITABLE in command.options,
        s_vol_readable=verb is PairVerb.SPLIT and PairOption.S_VOL_UNREADABLE not in command.options,
        remote_p_vol=verb is PairVerb.CREATE and PairOption.REMOTE_P_VOL in command.options,
        no_copy=PairOption.NO_COPY in command.options,
        force=PairOption.FORCE in command.options,
        group=PairOption.GROUP in command.options,
        # A repair also overwrites the mismatches that a verification has found, so the correct replica must be known.
        # --good names it, and a plain resync implies the P-VOL. A swap or a host's claim does neither.
        is_repair=claim is None and (verb is PairVerb.RESYNC or command.good_side is not Side.NONE),
    )


def _map_refusal(refusal: Refusal) -> CheckCondition:
    return CheckCondition(refusal.sense_key, refusal.asc_ascq)


def _unpaired_status(lu: LogicalUnit) -> PairStatus:
    """Return the REPORT PAIR STATUS data of an LU for which no pair is configured."""
    return PairStatus(
        role=PairRole.SMPL,
        state=PairState.SMPL,
        fence=FenceLevel.NEVER,
        flags=StatusFlag.NONE,
        copy_percent=100,
        epoch=0,
        ldev=0,
        peer_ldev=0,
        differing_bytes=0,
        size_bytes=lu.volume.size_bytes,
        serial="",
        peer_serial="",
        owner_serial="",
        owner=None,
        pair_name="",
        group_name="",
        volume_name="",
    )
