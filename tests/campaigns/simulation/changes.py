"""Online changes of the configuration: growth, the write cache, a pair that joins or leaves a group, and a new witness.

Each array gets its new configuration file at a random time, and applies it with a reload or at its next start. Every
step is repeated until it succeeds, so a change completes once the faults have ended.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.volume import VolumeError
from target.array.array import Array
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.cli_operator import CREATE, DELETE, CliOperator
from tests.campaigns.simulation.features import DATA, LOG, Change
from tests.campaigns.simulation.sites import SimulatedSites

_RETRY_SECONDS = 0.3
_FAULT_WAIT_SECONDS = 12.0
_FIRST_LEFTOVER = 1 << 40
"""A write number that no host uses."""


async def edit_files(sites: SimulatedSites, edit: Callable[[SimulatedArray], None]) -> None:
    """Edit the configuration of each array at a random time, and return when both have applied it."""

    async def edit_and_reload(array: SimulatedArray, delay: float) -> None:
        await asyncio.sleep(delay)
        edit(array)
        await array.reload()

    delays = sites.random.sample((0.0, sites.random.choice((0.0, 0.3, 4.0, 4.0))), 2)
    await asyncio.gather(*map(edit_and_reload, sites.arrays, delays, strict=False))


async def switch_cache(sites: SimulatedSites) -> None:
    """Give the write cache the other setting, and return when both arrays have read it."""
    is_on = not sites.arrays[0].has_write_cache
    await edit_files(sites, lambda array: setattr(array, "has_write_cache", is_on))
    sites.journal.outcomes[f"cache turned {'on' if is_on else 'off'}"] += 1


async def grow_volumes(sites: SimulatedSites) -> None:
    """Add a hole or old data to both volumes of ``DATA``. They get equal sizes if the pair may be created again."""

    def enlarge(array: SimulatedArray) -> None:
        array.disk.leftover = sites.random.choice((0, _FIRST_LEFTOVER + int(array.serial)))
        added = sites.random.choice((REGION_BYTES // 2, 2 * REGION_BYTES, 2 * REGION_BYTES))
        is_uneven = sites.features.is_active_active and not sites.features.grows_alone
        array.sizes[DATA] += added if is_uneven else REGION_BYTES

    await (_grow_alone if sites.features.grows_alone else edit_files)(sites, enlarge)


async def _grow_alone(sites: SimulatedSites, enlarge: Callable[[SimulatedArray], None]) -> None:
    """Enlarge first the array that a fault leaves alone. Both arrays keep trying to grow the pair alone."""
    size_bytes = sites.arrays[0].sizes[DATA] + REGION_BYTES

    def is_alone(array: SimulatedArray) -> bool:
        return DATA in array.controls and array.controls[DATA].growth.can_grow_alone

    async def grow(array: Array) -> None:
        if (volume := array.volumes.get(DATA)) is not None and (control := volume.control) is not None:
            before = control.replica.record.grown_bytes
            with suppress(VolumeError):
                await control.growth.grow_alone(size_bytes)
            sites.journal.outcomes["growth alone"] += control.replica.record.grown_bytes > before

    deadline = sites.loop.time() + _FAULT_WAIT_SECONDS
    while sites.loop.time() < deadline and not any(map(is_alone, sites.arrays)):  # noqa: ASYNC110 (time is virtual)
        await asyncio.sleep(0.05)
    for array in sorted(sites.arrays, key=is_alone, reverse=True):
        enlarge(array)
        await array.reload()
        for _ in range(sites.random.choice((1, 10, 30))):
            for each in sites.arrays:
                each.run_in_array(grow)
            await asyncio.sleep(_RETRY_SECONDS)


class Changes:
    """The administrator who makes the change of a run."""

    def __init__(self, sites: SimulatedSites, operator: CliOperator) -> None:
        self._sites = sites
        self._random = sites.random
        self._operator = operator
        self._has_begun = asyncio.Event()

    async def make(self, change: Change) -> None:
        """Return when both arrays have the new configuration, and all pairs exist."""
        await asyncio.sleep(self._random.random())
        self._sites.journal.note("change begins:", change.name)
        self._has_begun.set()
        match change:
            case Change.GROWTH:
                await grow_volumes(self._sites)
            case Change.JOIN_GROUP:
                await self._set_group((DATA, LOG))
            case Change.LEAVE_GROUP:
                await self._set_group((DATA,))
            case Change.NEW_WITNESS:
                await self._replace_witness()
        self._sites.journal.outcomes[f"change {change.name}"] += 1

    async def wait_for_step(self) -> None:
        """Return at a random moment of the change, usually just after an array has saved a new or prepared epoch."""
        steps = asyncio.Semaphore(0)
        epochs: set[object] = set()

        def watch(array: SimulatedArray) -> None:
            def on_saved(_: object) -> None:
                current = array.name, *((each.committed, each.prepared) for each in array.state.records.values())
                if current not in epochs:
                    epochs.add(current)
                    steps.release()

            array.state.saved = on_saved

        await self._has_begun.wait()
        for array in self._sites.arrays:
            watch(array)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._random.uniform(0.0, 4.0)):
                for _ in range(self._random.randint(3, 14)):
                    await steps.acquire()
        await asyncio.sleep(self._random.choice((0.0, 0.01, 0.3)) * self._random.random())

    async def _set_group(self, group: tuple[str, ...]) -> None:
        """Move the pair ``LOG`` into or out of the group: in place, or between its deletion and a new creation."""
        is_in_place = self._sites.features.regroups_in_place
        if not is_in_place:
            await self._repeat(f"{DELETE} {LOG}", until_paired=False)
        if LOG not in group:
            self._sites.images.on_group_left(LOG)
        await edit_files(self._sites, lambda array: setattr(array, "features", replace(array.features, group=group)))
        if is_in_place:
            await self._until_regrouped(is_grouped=LOG in group)
        else:
            await self._repeat(f"{CREATE} {LOG} --overwrite", until_paired=True)
        self._operator.group = group

    async def _until_regrouped(self, *, is_grouped: bool) -> None:
        def is_done(array: SimulatedArray) -> bool:
            record = array.state.records[LOG]
            settings = record.committed.settings
            return record.prepared is None and settings is not None and (settings.group != LOG) is is_grouped

        while not all(map(is_done, self._sites.arrays)):  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(_RETRY_SECONDS)

    async def _repeat(self, command: str, *, until_paired: bool) -> None:
        def is_done(array: SimulatedArray) -> bool:
            record = array.state.records[LOG]
            return record.prepared is None and (record.state is not PairState.SMPL) is until_paired

        while not all(map(is_done, self._sites.arrays)):
            if (await self._operator.run(self._random.choice(self._sites.arrays), command)).status:
                await asyncio.sleep(_RETRY_SECONDS)

    async def _replace_witness(self) -> None:
        successor = self._sites.etcd.make_successor(is_copy=self._random.random() < 0.7)
        await edit_files(self._sites, lambda array: setattr(array, "etcd", successor))
        successor.late_rate = self._sites.etcd.late_rate
        self._sites.etcd = successor
