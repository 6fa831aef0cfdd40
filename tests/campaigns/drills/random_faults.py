"""A seeded simulation of replication, backups and their scheduler together, in which every point must be exact.

A host has one write in flight to the group, and each write has its number as its data. The highest number in a
recovery point therefore determines all of its data, also after a restore has made the history branch.
"""

import asyncio
import json
import os
import secrets
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from random import Random
from tempfile import mkdtemp
from typing import NamedTuple
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric import ec, rsa

from storage_model.options.token import VaultToken
from target.backup.data_path import transport
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import download
from target.backup.data_path.transport import SILENCE_TIMEOUT_SECONDS, VaultClient
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint
from target.catalog.periods import DAY_SECONDS
from tests.campaigns.drills.advice import recover, run_confirmed, take_over
from tests.campaigns.drills.installation import INTERVAL_SECONDS, Kind, Property, Violation
from tests.campaigns.drills.machines import SimulatedShop
from tests.campaigns.drills.shop import BACKUP_SECONDS, GROUP, Administrator
from tests.campaigns.drills.stores import Store
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.cell import CellFailed, Lab
from tests.campaigns.simulation.management.world import MACHINES, START_SECONDS, VAULT, Backup, World
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.fake_disk import FakeDisk
from tests.support.hosts import GOOD, REGION_BYTES, Host
from tests.support.managed_sites import ManagedSite
from tests.support.operated_array import BLOCK
from tests.support.vault_bench import as_image

_KINDS = Kind.ACTIVE_ACTIVE, Kind.REPLICATED
_VOLUMES = "db", "log"
_FIRST_SIZE_BYTES = 8 * REGION_BYTES
_WRITE_BYTES = 4096
_EVENTS = 4
_WEEK_SECONDS = 7 * DAY_SECONDS
_FAILOVER_SECONDS = 5.0
_MEAN_EVENT_DELAY_SECONDS = 0.05
"""The mean time from the scheduler's tick to an event, which is about the duration of a transfer."""


class Outcome(NamedTuple):
    """The violation of a seed or "", and the number of its events, writes, checked points and callbacks."""

    violation: str
    counts: Counter[str]


class _Write(NamedTuple):
    previous: int
    volume: str
    offset_bytes: int


class _History:
    """The writes of the host, by number. ``last`` is the acknowledged one that the next write follows, or 0."""

    def __init__(self) -> None:
        self.writes: dict[int, _Write] = {}
        self.last = 0

    def identify(self, found: Mapping[str, bytes], subject: str) -> int:
        """Return the number of the write after which the group had the data ``found``. Raises Violation."""
        blocks = {
            (volume, offset_bytes): data[offset_bytes : offset_bytes + _WRITE_BYTES]
            for volume, data in found.items()
            for offset_bytes in range(0, len(data), _WRITE_BYTES)
        }
        blocks = {place: data for place, data in blocks.items() if data != bytes(_WRITE_BYTES)}
        number = last = max((int.from_bytes(data[:8]) for data in blocks.values()), default=0)
        expected: dict[tuple[str, int], bytes] = {}
        while write := self.writes.get(number):
            expected.setdefault((write.volume, write.offset_bytes), _encode(number))
            number = write.previous
        if wrong := sorted({place for place, _ in blocks.items() ^ expected.items()}):
            raise Violation(Property.BACKED_UP, f"{subject} is not the state after write {last}, at {wrong[:3]}")
        return last


def _encode(number: int) -> bytes:
    return number.to_bytes(8) * (_WRITE_BYTES // 8)


class _Run:
    def __init__(self, shop: SimulatedShop, random: Random) -> None:
        self._shop = shop
        self._random = random
        self._history = _History()
        self._sizes = dict.fromkeys(_VOLUMES, _FIRST_SIZE_BYTES)
        self._unacknowledged = 0
        self._is_stopping = False
        self.counts: Counter[str] = Counter()

    async def run(self) -> None:
        shop = self._shop
        random = self._random
        await shop.start_machines()
        for site in shop.running_sites:
            path = shop.world.network.path(MACHINES[site.site], MACHINES[VAULT])
            path.bytes_per_second = random.choice((1e9, 5e6, 5e5))
        disturbances = self._kill, self._cut_power, self._cut_network, self._swap, self._grow, self._back_up
        recoveries = (self._restore, self._fail_over)
        for event in random.choices((*disturbances, *recoveries), (3, 3, 3, 2, 1, 1, 1, 1), k=_EVENTS):
            self.counts[event.__name__.strip("_").replace("_", " ")] += 1
            if event in recoveries:
                await self._repair()
                await event()
                continue
            async with self._writing():
                await self._begin_interval()
                await event()
                await asyncio.sleep(random.choice((0.2, 1.0, 4.0)))
            await self._repair_machines(probability=0.7)
        await self._repair()
        await self._check_end()

    # The host

    @asynccontextmanager
    async def _writing(self) -> AsyncIterator[None]:
        self._is_stopping = False
        writer = asyncio.create_task(self._write_until_stopped())
        yield
        self._is_stopping = True
        await writer

    async def _write_until_stopped(self) -> None:
        while not self._is_stopping:
            is_acknowledged = await self._write()
            is_near_tick = not 0.15 < time.time() % 1 < 0.98
            await asyncio.sleep(self._random.uniform(0, 0.03 if is_acknowledged and is_near_tick else 0.4))

    async def _write(self) -> bool:
        """Send the next write, or repeat a failed one, like multipath software. Return True if it is acknowledged."""
        shop = self._shop
        history = self._history
        if not self._unacknowledged:
            volume = self._random.choice(_VOLUMES)
            self._unacknowledged = len(history.writes) + 1
            offset_bytes = self._random.randrange(0, self._sizes[volume], _WRITE_BYTES)
            history.writes[self._unacknowledged] = _Write(history.last, volume, offset_bytes)
        number = self._unacknowledged
        _, volume, offset_bytes = history.writes[number]
        cdb = write_cdb(offset_bytes // BLOCK, _WRITE_BYTES // BLOCK, fua=True)
        for site in self._random.sample(shop.running_sites, len(shop.running_sites)):
            if (await shop.db.host.send(site, _VOLUMES.index(volume), cdb, _encode(number)))[0] == GOOD:
                history.last = number
                shop.good_site = site.site
                self._unacknowledged = 0
                self.counts["writes"] += 1
                return True
        return False

    async def _identify_volumes(self) -> int:
        """Read the group at the primary site, and return the number of its last write."""
        site = await self._find_primary()
        found = {}
        for lun, (volume, size_bytes) in enumerate(self._sizes.items()):
            cdb = read_cdb(0, size_bytes // BLOCK)
            outcome, data = await self._shop.db.host.send(site, lun, cdb, length=size_bytes)
            if outcome != GOOD:
                raise Violation(Property.RECOVERS, f"HEALTHY, but a read of {volume} returns {outcome}")
            found[volume] = bytes(data)
        return self._history.identify(found, f"the group at {site.site}")

    # The events

    async def _begin_interval(self) -> None:
        """Make a backup due, and return at a random time after the scheduler has started it."""
        self._shop.skip_time(self._random.choice((1, 1, 1, 12)) * INTERVAL_SECONDS)
        await asyncio.sleep(1 - time.time() % 1 + self._random.expovariate(1 / _MEAN_EVENT_DELAY_SECONDS))

    async def _kill(self, *, loses_power: bool = False) -> None:
        machine = self._shop.world.machines[self._random.choice(("berlin", "paris", VAULT))]
        if machine.is_running:
            self._shop.log(f"{machine.name} {'loses power' if loses_power else 'is killed'}")
            machine.freeze(loses_power=loses_power)()

    async def _cut_power(self) -> None:
        await self._kill(loses_power=True)

    async def _cut_network(self) -> None:
        ends = self._random.sample(("berlin", "paris", VAULT), 2)
        self._shop.log(f"the network between {ends} is cut")
        self._shop.world.set_connected(*ends, is_connected=False)

    async def _try(self, line: str) -> bool:
        """Run a command at a random site, which may refuse it. Return True if it has succeeded."""
        sites = self._shop.running_sites
        return bool(sites) and not (await self._shop.cli(self._random.choice(sites), line)).status

    async def _swap(self) -> None:
        await self._try(f"pair swap {GROUP}")

    async def _back_up(self) -> None:
        await self._try(f"backup run {GROUP}")

    async def _grow(self) -> None:
        volume = self._random.choice(_VOLUMES)
        if await self._try(f"volume grow {volume} {self._sizes[volume] + 2 * REGION_BYTES}"):
            self._sizes[volume] += 2 * REGION_BYTES

    async def _fail_over(self) -> None:
        """Lose the primary site of replicas that are in sync, take over if that is needed, and let the site return."""
        shop = self._shop
        primary = await self._find_primary()
        async with self._writing():
            await self._begin_interval()
            await primary.kill()
            await asyncio.sleep(_FAILOVER_SECONDS)
            (survivor,) = shop.running_sites
            await take_over(shop, survivor, primary.site)
            shop.good_site = survivor.site
            await self._begin_interval()
        await self._repair()

    async def _restore(self) -> None:
        """Restore a random point in place, while a backup becomes due."""
        shop = self._shop
        point = self._random.choice(await self._list_points())
        number = await self._identify_point(point)
        await shop.db.host.log_out()
        shop.skip_time(INTERVAL_SECONDS)
        await asyncio.sleep((1 - time.time() % 1 - self._random.uniform(0, 0.3)) % 1)
        done = await run_confirmed(shop, await self._find_primary(), f"backup restore {GROUP} {point.point}")
        if done.status:
            raise Violation(Property.RECOVERS, f"HEALTHY, but the restore is refused: {done.error}")
        self._history.last = number
        self._unacknowledged = 0
        await self._repair()
        await self._check_volumes()

    async def _repair_machines(self, probability: float) -> None:
        world = self._shop.world
        if self._random.random() < probability:
            for ends in (("berlin", "paris"), ("berlin", VAULT), ("paris", VAULT)):
                world.set_connected(*ends, is_connected=True)
            stopped = [machine for machine in world.machines.values() if not machine.is_running]
            await asyncio.gather(*(machine.start_and_wait() for machine in stopped))

    async def _repair(self) -> None:
        await self._repair_machines(probability=1.0)
        await recover(self._shop, "")

    # The checks

    async def _find_primary(self) -> ManagedSite:
        volumes = (await self._shop.query(self._shop.berlin, "health"))["volumes"]
        return self._shop.sites[volumes[0]["primary"]]

    async def _list_points(self) -> list[RecoveryPoint]:
        with VaultClient(VaultToken.decode(self._shop.token)) as vault:
            return list((await vault.call(LIST, ListRequest(GROUP))).points)

    async def _identify_point(self, point: RecoveryPoint) -> int:
        with VaultClient(VaultToken.decode(self._shop.token)) as vault:
            return await self._download_and_identify(vault, point)

    async def _download_and_identify(self, vault: VaultClient, point: RecoveryPoint) -> int:
        disks = {each.name: FakeDisk(each.size_bytes) for each in point.volumes}
        if point.problem or sorted(disks) != list(_VOLUMES):
            raise Violation(Property.BACKED_UP, f"recovery point {point.point} has {sorted(disks)}: {point.problem}")
        await download(vault, point, {name: as_image(disk) for name, disk in disks.items()}, Copier())
        self.counts["points"] += 1
        return self._history.identify({name: disk.contents() for name, disk in disks.items()}, point.point)

    async def _check_volumes(self) -> int:
        """Check that the group has every acknowledged write, and return the number of its last write."""
        number = await self._identify_volumes()
        if number not in (self._history.last, self._unacknowledged or None):
            raise Violation(Property.NO_LOSS, f"the group ends with write {number}, not with {self._history.last}")
        return number

    async def _check_end(self) -> None:
        """Check the volumes and every point. The next scheduled point must have the present data."""
        number = await self._check_volumes()
        # A request that was sent into a cut network first has to time out.
        if not await self._shop.pass_time(INTERVAL_SECONDS, SILENCE_TIMEOUT_SECONDS + BACKUP_SECONDS):
            raise Violation(Property.BACKED_UP, "HEALTHY, but the backups do not continue")
        with VaultClient(VaultToken.decode(self._shop.token)) as vault:
            numbers = [await self._download_and_identify(vault, point) for point in await self._list_points()]
        if numbers[-1] != number:
            raise Violation(Property.BACKED_UP, f"the newest point ends with write {numbers[-1]}, not with {number}")


async def _set_up(kind: Kind, world: World) -> Backup:
    token = await world.start_vault()
    for volume in _VOLUMES:
        await world.must(f"volume add {volume} {_FIRST_SIZE_BYTES} {kind.value} --group {GROUP}")
    await world.must(f"host add {Host('node').iqn} --volume db log --no-chap")
    await world.must(f"snapshot schedule {GROUP} --every 1h --keep 24")
    await world.must(f"backup add {GROUP} {token} --every 5min")
    await asyncio.sleep(START_SECONDS)
    assert json.loads(await world.must(f"backup list {GROUP} --json"))["points"]
    return await world.stop()


@contextmanager
def _repeatable_identities() -> Iterator[None]:
    """Give new sites the same serial numbers in each run, and certificates whose handshakes have the same length.

    The length of an ECDSA signature is random, and would change the timing of the simulated network.
    """
    random = Random(0)
    with (
        patch.object(secrets, "randbelow", random.randrange),
        patch.object(os, "urandom", random.randbytes),
        patch.object(ec, "generate_private_key", lambda curve: rsa.generate_private_key(65537, 2048)),
    ):
        yield


@cache
def _get_lab(labs: Path) -> tuple[Lab, dict[Kind, Backup]]:
    with _repeatable_identities():
        lab = Lab(Path(mkdtemp(dir=labs)))
    # The schedules and the retention see the same time of the week in each run. The clock must not go back.
    empty = replace(lab.empty, taken_at=(lab.empty.taken_at // _WEEK_SECONDS + 1) * _WEEK_SECONDS)
    return lab, {kind: lab.run_scenario(partial(_set_up, kind), backup=empty) for kind in _KINDS}


def simulate_seed(seed: int, directory: Path, labs: Path, *, verbose: bool = False) -> Outcome:
    """Run one seed, with its log in ``directory``. ``labs`` is a directory for all seeds."""
    kind = _KINDS[seed % len(_KINDS)]

    async def administer(world: World) -> Outcome:
        shop = SimulatedShop(world, directory, kind, Store, Administrator.AT_ONCE, AsyncExitStack())
        run = _Run(shop, Random(seed))
        try:
            await run.run()
        except Violation as violation:
            shop.check(False, violation.violated, str(violation))
        run.counts["callbacks"] = world.loop.handled  # any divergence of a repeated seed changes it
        return Outcome("; ".join(text for _, text in shop.violations), run.counts)

    async def start(world: World) -> Outcome:
        if seed % 8 > 1:  # each connection costs a TLS handshake
            transport.CONNECTIONS_PER_POOL = 1
        administrator = Process("administrator", world.network.machine("administrator"), world.loop)
        return await administrator.start(administer(world))

    lab, machines = _get_lab(labs)
    try:
        return lab.run_scenario(start, backup=machines[kind], seed=seed, verbose=verbose)
    except CellFailed as error:
        return Outcome(str(error), Counter())
