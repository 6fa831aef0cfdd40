"""The handlers of the commands on pairs. Their logic is in ``pair_control``. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from storage_model.errors import UserError
from target.api.commands.pair import (
    PAIR_RESYNC,
    PAIR_SPLIT,
    PAIR_SWAP,
    PAIR_TAKEOVER,
    PAIR_THROTTLE,
    PAIR_USAGE,
    PAIR_WAIT,
    VOLUME_ACTIVATE,
    VOLUME_VERIFY,
    ActivateRequest,
    ActivateResult,
    PairResult,
    PairUsage,
    PairVerifyResult,
    ResyncRequest,
    SplitRequest,
    SwapRequest,
    TakeoverRequest,
    ThrottleRequest,
    ThrottleResult,
    UsageRequest,
    VerifyRequest,
    WaitRequest,
)
from target.api.plan import Plan
from target.management.commands.array_pairs import ArrayPairs, gather_usage
from target.management.commands.newer_data import present_with_backups
from target.management.execution.context import Context, handles
from target.management.pair_control import commands
from target.management.pair_control.commands import Operator
from target.management.pair_control.selection import Selection, find_selected


def _make_operator(context: Context, verb: str, present: Callable[[Plan], Awaitable[None]] | None = None) -> Operator:
    return Operator(verb, context.progress, present or context.present)


@handles(PAIR_SPLIT)
async def split(context: Context, request: SplitRequest) -> PairResult:
    return await commands.split(ArrayPairs(context), _make_operator(context, "split"), request)


@handles(PAIR_RESYNC)
async def resync(context: Context, request: ResyncRequest) -> PairResult:
    present = partial(present_with_backups, context, request.name, request.source)
    return await commands.resync(ArrayPairs(context), _make_operator(context, "resync", present), request)


@handles(PAIR_SWAP)
async def swap(context: Context, request: SwapRequest) -> PairResult:
    return await commands.swap(ArrayPairs(context), _make_operator(context, "swap"), request)


@handles(PAIR_TAKEOVER)
async def take_over(context: Context, request: TakeoverRequest) -> PairResult:
    present = partial(present_with_backups, context, request.name, context.site)
    return await commands.takeover(ArrayPairs(context), _make_operator(context, "takeover", present), request)


@handles(PAIR_THROTTLE)
async def throttle(context: Context, request: ThrottleRequest) -> ThrottleResult:
    return await commands.throttle(ArrayPairs(context), _make_operator(context, "throttle"), request)


@handles(PAIR_WAIT)
async def wait(context: Context, request: WaitRequest) -> PairResult:
    return await commands.wait(ArrayPairs(context), _make_operator(context, "wait"), request)


@handles(VOLUME_VERIFY)
async def verify(context: Context, request: VerifyRequest) -> PairVerifyResult:
    """Verify the volumes. ``job cancel`` also aborts the comparisons, and not only the wait for them."""
    pairs = ArrayPairs(context)
    try:
        return await commands.verify(pairs, _make_operator(context, "verify"), request)
    except asyncio.CancelledError:
        if context.job.cancelled_by is not None:
            with suppress(UserError):  # a link loss aborts a verify too
                for unit in await find_selected(pairs, Selection(request.name, request.single)):
                    await pairs.stop_verify(unit)
        raise


@handles(VOLUME_ACTIVATE)
async def activate(context: Context, request: ActivateRequest) -> ActivateResult:
    return await commands.activate(ArrayPairs(context), _make_operator(context, "activate"), request)


@handles(PAIR_USAGE)
async def report_usage(context: Context, request: UsageRequest) -> PairUsage:
    """Return the usage of the pairs at both sites, for the plans of ``pairvol cci``."""
    return await gather_usage(context, request)
