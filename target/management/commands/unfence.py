"""``pair unfence``, which lets all hosts write to the group of a quorum disk until its next win. [IO]"""

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairVerb
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.commands.pair import PAIR_UNFENCE, UnfenceRequest, UnfenceResult
from target.api.plan import Plan
from target.management.commands.array_pairs import ArrayPairs
from target.management.execution.context import Context, handles, require_second_site, require_trusted_link, step
from target.management.pair_control.pair_plans import describe_fence_end
from target.management.pair_control.selection import Selection, find_selected
from target.management.pair_control.steps import add_group_members
from target.replication.control.control import PairControl
from target.replication.replica import quorum_state


class _LiftRequest(Request, frozen=True):
    pair: str
    epoch: int


@handles(PAIR_UNFENCE)
async def unfence(context: Context, request: UnfenceRequest) -> UnfenceResult:
    """Let all hosts write to a group again, until the next host wins its quorum disk."""
    pairs = ArrayPairs(context)
    fix = format_command("if a persistent reservation excludes a host, run pairvol volume unreserve {}", request.name)
    units = await find_selected(pairs, Selection(request.name, local_fix=fix))
    group = units[0].status.group_name
    disks = [each.status for each in await add_group_members(pairs, units, {group}) if each.status.is_won_by_claim]
    if not disks:
        raise UserError(f"group {group} has no active/passive quorum disk, and so no fence", fix=fix)

    fenced = [disk for disk in disks if _check_can_lift(context, disk)]
    actions = tuple(f"lift the fence of group {group}, to which only {disk.winner} can write" for disk in fenced)
    await context.present(Plan(actions, (describe_fence_end(group),) if fenced else ()))

    for disk in fenced:
        site = context if disk.role is PairRole.P_VOL else context.peer
        with context.job.protected():
            await site.run(lift_fence, _LiftRequest(disk.pair_name, disk.epoch))
    return UnfenceResult(group)


def _check_can_lift(context: Context, disk: PairStatus) -> bool:
    """Return True if the quorum ``disk`` has a winner. Raises UserError if its fence must or can not be lifted."""
    replica = _find_control(context, disk.pair_name).replica
    if not disk.winner:
        return False

    problem = f"cannot lift the fence of group {disk.group_name}"
    if StatusFlag.LINK_UP not in disk.flags and not quorum_state.can_arbitrate_alone(replica):
        # A primary that accepts writes takes over only for a named owner, which then expires like any other.
        fix = format_command("if it is lost, first run pairvol pair takeover {}", disk.group_name)
        fix += format_command(" --owner {}", disk.winner) if disk.role is PairRole.P_VOL else ""
        raise UserError(f"{problem}: {disk.peer_name} is not connected", fix=fix)
    if replica.record.has_active_owner:
        fix = "stop the cluster, or log that host out, and repeat the command once the disk is armed"
        raise UserError(f"{problem}: {disk.winner} still owns the quorum disk", fix=fix)
    if disk.role is not PairRole.P_VOL:
        require_trusted_link(context.array)
    return True


def _find_control(context: Context, pair: str) -> PairControl:
    control = require_second_site(context.array).controls.get(pair)
    if control is None:
        raise UserError(f"quorum disk {pair} is offline at {context.site}", fix="see pairvol health")
    return control


@step("pair.unfence", needs_lock=False)
async def lift_fence(context: Context, request: _LiftRequest) -> None:
    """Commit the end of the fence at the primary site, unless the pair has changed since the plan."""
    control = _find_control(context, request.pair)
    try:
        await control.request(PairRequest(PairVerb.RELEASE, control.serial, request.epoch))
    except PairRefused as refused:
        problem = f"cannot lift the fence of group {control.group_name}: {refused.describe(control.replica.sites)}"
        raise UserError(problem, fix="check pairvol status, and repeat the command") from None
