"""The confirmations of the takeovers and resyncs that health advises. [IO]

Their losses depend on more than the facts of health, so they come from a dry run, which takes no lock. Advice that has
no plan now, or gets none in time, has no confirmation. Its command then lists the losses when the operator runs it.
"""

import asyncio
import shlex
from contextlib import suppress
from itertools import pairwise
from typing import NoReturn

from storage_model.errors import UserError
from storage_model.protocol.pair_status import StatusFlag
from target.api.advice_binding import Binder, list_commands, rewrite_commands
from target.api.commands.pair import ResyncRequest, TakeoverRequest
from target.api.health_report import Health
from target.api.plan import Consent, DryRunEnded, Plan
from target.health.selection import select_health
from target.management.pair_control.access import PairAccess
from target.management.pair_control.commands import Operator, resync, takeover
from target.management.pair_control.selection import Selection, find_selected

MAX_PLANNED_ADVICE = 16
PLAN_TIMEOUT_SECONDS = 2.0
"""How long a stalled disk or a silent peer may delay the report."""
_PLANNED_COMMANDS = ("pairvol pair takeover ", "pairvol pair resync ")


async def confirm_advice(pairs: PairAccess, health: Health, selection: Selection) -> Health:
    """Return the selected part of ``health``, with the confirmations that its takeovers and resyncs need now."""
    binder = Binder(health)
    health = await select_health(pairs, health, selection)

    lines = [line for line in list_commands(health) if line.startswith(_PLANNED_COMMANDS)]
    confirmed = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(PLAN_TIMEOUT_SECONDS):
            for line in lines[:MAX_PLANNED_ADVICE]:
                commands = [await _confirm(pairs, command) for command in line.split(" && ")]
                confirmed[line] = binder.bind(" && ".join(commands))

    return rewrite_commands(health, lambda line: confirmed.get(line, line))


async def _confirm(pairs: PairAccess, command: str) -> str:
    try:
        with suppress(UserError):
            await _run_dry(pairs, command)
    except DryRunEnded as ended:
        return f"{command} {ended.plan.format_missing(Consent())}".rstrip()
    return command


async def _run_dry(pairs: PairAccess, command: str) -> None:
    """Raise DryRunEnded or UserError, or return if the condition of the advice announces no loss."""
    _, _, verb, name, *options = shlex.split(command)
    values = dict(pairwise(options))
    single = "--single" in options
    incomplete = "--incomplete" in options
    operator = Operator(verb, lambda progress: None, _end_dry_run)

    if verb == "takeover":
        owner = values.get("--owner")
        await takeover(pairs, operator, TakeoverRequest(name, single, incomplete=incomplete, owner=owner))
    elif (source := values.get("--from")) or await _is_writable_split(pairs, Selection(name, single)):
        await resync(pairs, operator, ResyncRequest(name, single, source=source, incomplete=incomplete))


async def _is_writable_split(pairs: PairAccess, selection: Selection) -> bool:
    return any(StatusFlag.S_VOL_WRITABLE in unit.status.flags for unit in await find_selected(pairs, selection))


async def _end_dry_run(plan: Plan) -> NoReturn:
    raise DryRunEnded(plan)
