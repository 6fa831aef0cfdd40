"""The handlers of the commands on pairs, ``health`` and ``status``. Their logic is in ``pair_control``. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import partial

from storage_model.errors import UserError
from target.api.array_report import ArrayReport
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
from target.api.commands.status import HEALTH, STATUS, HealthRequest, Status, StatusRequest
from target.api.health_report import Health
from target.api.plan import Plan
from target.health import status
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


class _PairsWithOneReport(ArrayPairs):
    """Pairs whose array is evaluated once, because each dry run of health's advice would otherwise repeat that."""

    _report: ArrayReport | None = None

    async def report_array(self, luns: Collection[int] | None = None) -> ArrayReport:
        self._report = self._report or await super().report_array()
        return self._report


@handles(HEALTH)
async def report_health(context: Context, request: HealthRequest) -> Health:
    return await status.report_health(_PairsWithOneReport(context), request)


@handles(STATUS)
async def report_status(context: Context, request: StatusRequest) -> Status:
    return await status.report_status(_PairsWithOneReport(context), request)


@handles(PAIR_USAGE)
async def report_usage(context: Context, request: UsageRequest) -> PairUsage:
    """Return the usage of the pairs at both sites, for the plans of ``pairvol cci``."""
    return await gather_usage(context, request)
