"""The confirmations of the takeovers and resyncs that health advises. [IO]

Their losses depend on more than the facts of health, so they come from a dry run, which takes no lock. Advice that has
no plan now, or gets none in time, has no confirmation. Its command then lists the losses when the operator runs it.
"""

import asyncio
from contextlib import suppress
from typing import NoReturn

from storage_model.errors import UserError
from storage_model.protocol.pair_status import StatusFlag
from target.api.advice import RESYNC, TAKEOVER, Advice, Fix
from target.api.advice_binding import Binder, list_fixes, replace_fixes
from target.api.commands.pair import ResyncRequest, TakeoverRequest
from target.api.health_report import Health
from target.api.plan import DryRunEnded, Plan
from target.health.selection import select_health
from target.management.pair_control.access import PairAccess
from target.management.pair_control.commands import Operator, resync, takeover
from target.management.pair_control.selection import Selection, find_selected

MAX_PLANNED_ADVICE = 16
PLAN_TIMEOUT_SECONDS = 2.0
"""How long a stalled disk or a silent peer may delay the report."""
_PLANNED_COMMANDS = (TAKEOVER, RESYNC)


async def confirm_advice(pairs: PairAccess, health: Health, selection: Selection) -> Health:
    """Return the selected part of ``health``, with the confirmations that its takeovers and resyncs need now."""
    binder = Binder(health)
    health = await select_health(pairs, health, selection)

    chains = dict.fromkeys(fix.requests for fix in list_fixes(health) if fix.requests)
    planned = [chain for chain in chains if chain[0].command in _PLANNED_COMMANDS]
    confirmed: dict[tuple[Advice, ...], list[Advice]] = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(PLAN_TIMEOUT_SECONDS):
            for chain in planned[:MAX_PLANNED_ADVICE]:
                confirmed[chain] = [await _confirm(pairs, request) for request in chain]

    def add_confirmations(fix: Fix) -> Fix:
        if fix.requests not in confirmed:
            return fix
        return binder.bind(Fix.of(fix.condition, *confirmed[fix.requests]))

    return replace_fixes(health, add_confirmations)


async def _confirm(pairs: PairAccess, request: Advice) -> Advice:
    try:
        with suppress(UserError):
            await _run_dry(pairs, request)
    except DryRunEnded as ended:
        return request.accepting_all(ended.plan.losses)
    return request


async def _run_dry(pairs: PairAccess, request: Advice) -> None:
    """Raise DryRunEnded or UserError, or return if the condition of the advice announces no loss."""
    (name,) = request.operands
    single = request.has_option("single")
    incomplete = request.has_option("incomplete")
    operator = Operator("health", lambda progress: None, _end_dry_run)

    if request.command == TAKEOVER:
        owner = request.get_option("owner")
        await takeover(pairs, operator, TakeoverRequest(name, single, incomplete=incomplete, owner=owner))
    elif (source := request.get_option("from")) or await _is_writable_split(pairs, Selection(name, single)):
        await resync(pairs, operator, ResyncRequest(name, single, source=source, incomplete=incomplete))


async def _is_writable_split(pairs: PairAccess, selection: Selection) -> bool:
    return any(StatusFlag.S_VOL_WRITABLE in unit.status.flags for unit in await find_selected(pairs, selection))


async def _end_dry_run(plan: Plan) -> NoReturn:
    raise DryRunEnded(plan)
