"""Mutants that leave an acknowledged write in a page cache. Most are caught by a host that reads back older data."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

import target.replication.control.votes
import target.replication.replica.replica
import target.scsi.unit.logical_unit
from storage_model.options.address import peer_address
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState
from storage_model.protocol.link_frames import WriteFlag
from storage_model.volume import VolumeError
from target.array.serving.served_volume import ServedVolume
from target.iscsi.transport import PortalConnection
from target.replication.data_path.forwarded_writes import ForwardedWrites
from target.replication.data_path.in_doubt_writes import AwaitedWrites
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.data_path.s_vol import SecondaryVolume
from target.replication.replica.cache_mode import CacheMode
from target.replication.replica.replica import Replica
from target.scsi.unit.write_through import WriteThrough
from target.state.metadata_store import MetadataStore
from tests.campaigns.simulation.event_loop import PROCESS
from tests.campaigns.simulation.features import Command, Features, Loss
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import Method, Mutant, Patch, Search, background


def _with_mode(change: Callable[[CacheMode, PairRecord], CacheMode]) -> Patch:
    def mutate(original: Method) -> Method:
        return lambda record, **named: change(original(record, **named), record)

    return target.replication.replica.replica, "choose_cache_mode", mutate


def _cached_in(*states: PairState) -> Patch:
    cached = CacheMode(is_write_through=False, is_agreed_off=False, can_skip_flush=False)
    return _with_mode(lambda mode, record: cached if record.state in states else mode)


def _flushed_in_background(original: Method) -> Method:
    async def flush(replica: Replica) -> None:
        with suppress(VolumeError):
            await replica.volume.flush()

    def update_cache_mode(self: Replica) -> None:
        was_cached = hasattr(self, "cache_mode") and not self.cache_mode.is_write_through
        original(self)
        if was_cached and self.cache_mode.is_write_through:
            background.append(asyncio.ensure_future(flush(self)))

    return update_cache_mode


def _loopback_host_noted(original: Method) -> Method:
    def connection_made(self: PortalConnection, transport: asyncio.BaseTransport) -> None:
        address = peer_address(transport.get_extra_info("peername")[0])
        if address is not None and address.is_loopback:
            vars(PROCESS.get())["has_loopback_host"] = True
        original(self, transport)

    return connection_made


class _LoopbackCache(WriteThrough):
    """A filter that adds no FUA once a host has connected from a loopback address."""

    @property
    def _is_cached(self) -> bool:
        return hasattr(PROCESS.get(), "has_loopback_host")

    async def write(self, offset_bytes: int, data: Any, *, fua: bool = False) -> None:
        await self.backing.write(offset_bytes, data, fua=fua or not self._is_cached)

    def write_now(self, writes: Any) -> bool:
        return self._is_cached and self.backing.write_now(writes)


def _parallel_flag_ignored(original: Method) -> Method:
    return lambda self, frame: original(self, replace(frame, flags=frame.flags & ~WriteFlag.PARALLEL))


def _skipped(original: Method) -> Method:
    async def skip(*arguments: Any) -> None:
        return

    return skip


def _forwarded_pieces_left_cached(original: Method) -> Method:
    @asynccontextmanager
    async def flushing_once(self: Any, offset_bytes: int, length_bytes: int, is_unchanged: Any) -> AsyncIterator[None]:
        with self._pieces.caching(offset_bytes, length_bytes):
            yield

    return flushing_once


def _zeroed_in_cache(original: Method) -> Method:
    return lambda self, zero, offset_bytes, length_bytes: zero(offset_bytes, length_bytes)


def _no_flush_for_cache_change(original: Method) -> Method:
    return lambda replica, value: original(replica, value) and value.write_cache is replica.record.committed.write_cache


def _search_default(
    *losses: Loss, command: Command = Command.WRITE, also: Callable[[Features], object] = lambda run: True
) -> Search:
    """Return a search for lost data in the runs with the default setting whose only faults are among ``losses``."""

    def is_relevant(run: Features) -> object:
        has_only_those = run.losses and set(run.losses) <= set(losses)
        return has_only_those and not run.may_cache and command in run.commands and also(run)

    return Search(Invariant.SURVIVING_WRITES, is_relevant)


def _search_cache_switch(is_relevant: Callable[[Features], object]) -> Search:
    return Search(Invariant.SURVIVING_WRITES, lambda run: run.losses and run.switches_cache and is_relevant(run))


def _is_replicated(run: Features) -> bool:
    return not run.unreplicated


def _is_forwarding(run: Features) -> bool:
    return run.is_active_active and not run.unreplicated


_ONLY_BOOT_ID_COUNTS: Patch = MetadataStore, "has_stopped_uncleanly", lambda original: lambda self: False

CACHE_MUTANTS = {
    # Four ways in which a cache at two machines, or at that of the host, fails to stand for a disk
    "cache-outlives-file-system": Mutant(
        _cached_in(PairState.PAIR),
        _ONLY_BOOT_ID_COUNTS,
        caught_by=_search_default(Loss.FILE_SYSTEM),
    ),
    "survivor-flushes-in-background": Mutant(
        _cached_in(PairState.PAIR),
        (Replica, "update_cache_mode", _flushed_in_background),
        caught_by=_search_default(Loss.SURVIVOR),
    ),
    "two-caches-count-as-durable": Mutant(
        _cached_in(PairState.PAIR),
        caught_by=_search_default(Loss.BOTH_ARRAYS),
    ),
    "loopback-host-gets-a-cache": Mutant(
        (PortalConnection, "connection_made", _loopback_host_noted),
        (target.scsi.unit.logical_unit, "WriteThrough", lambda original: _LoopbackCache),
        caught_by=_search_default(Loss.ONE_ARRAY, Loss.BOTH_ARRAYS, also=lambda run: run.unreplicated),
    ),
    # The default
    "lone-site-does-not-write-through": Mutant(
        _cached_in(PairState.PSUE),
        caught_by=Search(Invariant.DURABLE_WRITE, lambda run: not (run.may_cache or run.losses)),
    ),
    "resync-source-does-not-write-through": Mutant(
        _cached_in(PairState.COPY),
        caught_by=Search(Invariant.DURABLE_WRITE, lambda run: not run.may_cache and run.copy_rate),
    ),
    "forwarded-write-precedes-flush": Mutant(
        (ForwardedWrites, "on_applied", _parallel_flag_ignored),
        caught_by=_search_default(Loss.BOTH_ARRAYS, also=_is_forwarding),
    ),
    "forwarded-command-precedes-flush": Mutant(
        (AwaitedWrites, "applying", _parallel_flag_ignored),
        caught_by=_search_default(Loss.BOTH_ARRAYS, command=Command.COMPARE_AND_WRITE, also=_is_forwarding),
    ),
    "pieces-not-flushed": Mutant(
        (PrimaryVolume, "_flush_pieces", _skipped),
        caught_by=_search_default(Loss.BOTH_ARRAYS, Loss.SURVIVOR, command=Command.LONG_WRITE, also=_is_replicated),
    ),
    "forwarded-pieces-not-flushed": Mutant(
        (SecondaryVolume, "flushing_once", _forwarded_pieces_left_cached),
        caught_by=_search_default(Loss.BOTH_ARRAYS, Loss.SURVIVOR, command=Command.LONG_WRITE, also=_is_forwarding),
    ),
    "p-vol-unmap-not-flushed": Mutant(
        (PrimaryVolume, "_zero_durably", lambda original: lambda self, batch: self._zero_local(batch)),
        caught_by=_search_default(Loss.BOTH_ARRAYS, Loss.SURVIVOR, command=Command.UNMAP, also=_is_replicated),
    ),
    "unreplicated-unmap-not-flushed": Mutant(
        (WriteThrough, "_zero", _zeroed_in_cache),
        caught_by=_search_default(
            Loss.ONE_ARRAY, Loss.BOTH_ARRAYS, command=Command.UNMAP, also=lambda run: run.unreplicated
        ),
    ),
    # The write cache
    "pair-turns-cache-off-without-flush": Mutant(
        (ServedVolume, "_flush_cache", _skipped),
        (target.replication.control.votes, "_needs_flush", _no_flush_for_cache_change),
        caught_by=_search_cache_switch(lambda run: _is_replicated(run) and Loss.BOTH_ARRAYS in run.losses),
    ),
    "volume-turns-cache-off-without-flush": Mutant(
        (ServedVolume, "_flush_cache", _skipped),
        caught_by=_search_cache_switch(lambda run: run.unreplicated),
    ),
    "flush-skipped-with-cache-on": Mutant(
        _with_mode(lambda mode, record: mode._replace(can_skip_flush=record.state is PairState.PAIR)),
        caught_by=Search(Invariant.SURVIVING_WRITES, lambda run: run.may_cache and Loss.BOTH_ARRAYS in run.losses),
    ),
    "unclean-stop-keeps-the-source": Mutant(
        _ONLY_BOOT_ID_COUNTS,
        caught_by=Search(Invariant.SURVIVING_WRITES, lambda run: run.may_cache and run.losses == (Loss.FILE_SYSTEM,)),
    ),
}
