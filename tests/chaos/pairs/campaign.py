"""Main loop of the chaos test. Each cycle applies load, injects one or two faults, recovers and verifies."""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from storage_model.pair.states import PairRole, PairState
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.chaos.pairs import second_client
from tests.chaos.pairs.checks import Logs, check_descriptors, check_volume, descriptors
from tests.chaos.pairs.cluster_hosts import ClusterHost, OwnershipRecorder, short_name
from tests.chaos.pairs.faults import DISK_FAULTS, FAULTS, Struck, second_fault
from tests.chaos.pairs.journal import Journal
from tests.chaos.pairs.operator import Operator
from tests.chaos.pairs.ownership_history import OwnershipHistory
from tests.chaos.pairs.stage import ARRAY, Stage
from tests.chaos.pairs.volumes import DATA, QUORUM, SITES, VOLUMES
from tests.chaos.pairs.writers import COMMAND_SECONDS, Initiator, VolumeUnderTest, Writer, reattach_if_needed
from tests.support.cdbs import SYNCHRONIZE_CACHE

_UNARMED_SECONDS = (0.0, 0.15)
_BEFORE_SECONDS = (0.1, 0.5)
_AFTER_SECONDS = (0.0, 0.2)
_SETTLE_SECONDS = 20.0
_SECOND_CLIENT = 0.3


class Campaign:
    """One chaos test run.

    Each kind in ``faults`` is used once before any repeats. ``report`` receives one progress line per cycle.
    """

    def __init__(
        self,
        directory: Path,
        seed: int,
        cycles: int,
        report: Callable[[str], None],
        *,
        faults: Sequence[str] = tuple(FAULTS),
        program: Sequence[str] = ARRAY,
    ) -> None:
        self.journal = Journal(directory / "drill.log")
        self.faults: Counter[str] = Counter()
        self._seed = seed
        self._cycles = cycles
        self._report = report
        self._kinds = faults
        self._stage = Stage(directory, program)
        self._volumes = {pair.name: VolumeUnderTest(pair) for pair in VOLUMES}
        self._recorder = OwnershipRecorder(OwnershipHistory(is_armed=True), self.journal)
        self._logs = Logs()
        self._hosts: list[tuple[str, Initiator]] = []
        self._most_descriptors = 0
        self._qemu = second_client.installed()
        self._operator = Operator(self._stage, self._volumes, self._recorder, self.journal)

    async def run(self) -> bool:
        """Run all cycles, stopping at the first violation, and return True if there was none.

        Always stops the child processes. Raises PairvolError, possibly in an exception group.
        """
        try:
            await self._stage.start()
            await self._operator.until_in_sync()
            for host in self._stage.hosts:
                state_dir = self._stage[host.site].state
                self._hosts.append((host.site, Initiator(host.number, host.client, state_dir, self.journal)))

            deck: list[str] = []
            shuffler = Random(f"{self._seed} order")
            for number in range(1, self._cycles + 1):
                deck = deck or shuffler.sample(list(self._kinds), len(self._kinds))
                await self._cycle(number, deck.pop())
                if self.journal.violations:
                    return False
            return True
        finally:
            await self._stage.stop()
            self.journal.close()

    # ---------------------------------------------------------------------------------------------------- one cycle

    async def _cycle(self, number: int, fault: str) -> None:
        began = asyncio.get_running_loop().time()
        random = Random(f"{self._seed} cycle {number}")
        second = second_fault(fault, random)
        self.journal.note("cycle", number, fault, second or "")
        hosts_stop = asyncio.Event()
        writers_stop = asyncio.Event()
        operator_stop = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            load = self._load(number)
            hosts = [tasks.create_task(host.run(hosts_stop)) for host in load[0]]
            writers = [tasks.create_task(writer.run(writers_stop)) for writer in load[1]]
            disturbing = tasks.create_task(self._operator.run(operator_stop, self._random(number, "operator")))
            another = tasks.create_task(self._second_client(random))
            await asyncio.sleep(random.uniform(*_UNARMED_SECONDS))  # no RESERVE may win while in PAIR
            await self._operator.arm()
            faults = [fault] if second is None else [fault, second]
            description = await self._faults(random, faults)
            operator_stop.set()
            hosts_stop.set()
            await asyncio.wait([disturbing, *hosts])
            self._stage.check_running()
            await self._stage.until_pairs_are_linked()
            disk_failed = not DISK_FAULTS.isdisjoint(faults)
            await self._operator.repair(random, disk_failed=disk_failed)
            writers_stop.set()
            await asyncio.wait(writers)
            another.cancel()
            await asyncio.wait([another])
        await self._check(disk_failed=disk_failed)
        seconds = asyncio.get_running_loop().time() - began
        self._report(f"cycle {number:{len(str(self._cycles))}}/{self._cycles}  {seconds:5.1f} s  {description}")

    def _random(self, number: int, actor: str) -> Random:
        return Random(f"{self._seed} cycle {number} {actor}")

    def _load(self, number: int) -> tuple[list[ClusterHost], list[Writer]]:
        hosts = []
        writers = []
        for _, initiator in self._hosts:
            name = initiator.client.name
            quorum = self._volumes[QUORUM.name]
            random = self._random(number, name)
            hosts.append(ClusterHost(initiator, quorum, self._recorder, self.journal, random))
        for site, initiator in self._hosts[: len(SITES)]:
            for pair in DATA:
                random = self._random(number, f"{initiator.client.name} {pair.name}")
                writers.append(Writer(site, initiator, self._volumes[pair.name], self.journal, random))
        return hosts, writers

    async def _second_client(self, random: Random) -> None:
        chance = random.random()
        pair = random.choice(DATA)
        host = random.choice(self._stage.hosts)
        if self._qemu is not None and chance < _SECOND_CLIENT:
            self.journal.counts["qemu-img bench runs"] += 1
            if await second_client.run(self._qemu, host, pair):
                self.journal.counts["qemu-img bench complete"] += 1

    async def _faults(self, random: Random, kinds: list[str]) -> str:
        """Inject the faults in sequence, remove them in the same order, and return a description of them."""
        loop = asyncio.get_running_loop()
        struck: list[tuple[float, Struck]] = []
        try:
            for kind in kinds:
                await asyncio.sleep(random.uniform(*_BEFORE_SECONDS))
                fault = await FAULTS[kind](self._stage, random)
                self.faults[kind] += 1
                self.journal.note("fault:", kind, fault.what, f"for {fault.seconds:.2f} s")
                struck.append((loop.time() + fault.seconds, fault))
            description = "; ".join(
                f"{kind}: {fault.what}, {fault.seconds:.1f} s" for kind, (_, fault) in zip(kinds, struck, strict=True)
            )
            for due in sorted(due for due, _ in struck):
                await asyncio.sleep(due - loop.time())
        finally:
            for _, fault in struck:
                await fault.undo()
                self.journal.note("undone:", fault.what)
        await asyncio.sleep(random.uniform(*_AFTER_SECONDS))
        return description

    # ------------------------------------------------------------------------------------------------------ checks

    async def _check(self, *, disk_failed: bool) -> None:
        """Recover the quorum pair, then verify volumes, logs and file descriptors. The load must have stopped."""
        await self._operator.repair_one(QUORUM, Random(0), disk_failed=disk_failed)
        await self._settle()
        for volume in self._volumes.values():
            await self._flush(volume)
            for text in check_volume(self._stage, volume):
                self.journal.violated(text)
        self._stage.check_running()
        for text in self._logs.check(self._stage) + check_descriptors(self._stage):
            self.journal.violated(text)
        self._most_descriptors = max(self._most_descriptors, *map(descriptors, self._stage.children()))

    async def _settle(self) -> None:
        """Wait until the arrays agree on the quorum pair, and check that against the history. Raises WaitTimeout."""

        async def agreed() -> tuple[str | None, bool | None] | None:
            one, other = [await site.status(QUORUM) for site in self._stage.sites.values()]
            same = (one.epoch, one.owner, one.state) == (other.epoch, other.owner, other.state)
            owner = None if one.owner is None else short_name(one.owner.initiator_name)
            # A pair that was released in COPY reaches PAIR and then arms itself.
            arming = owner is None and one.state is not PairState.PSUS
            return (owner, None if arming else one.state is PairState.PSUS) if same else None

        settled = await wait_until(
            agreed, within=_SETTLE_SECONDS, what="the arrays agree about the quorum pair", retry_on=(SessionError,)
        )
        assert settled is not None
        self._recorder.settle(*settled)

    async def _flush(self, volume: VolumeUnderTest) -> None:
        async def flushed() -> bool:
            for site in self._stage.sites.values():
                if (await site.status(volume.pair)).role is PairRole.P_VOL:
                    outcome = await execute_with_ua_retry(
                        site.operator, volume.pair.lun, SYNCHRONIZE_CACHE, b"", 0, COMMAND_SECONDS
                    )
                    await reattach_if_needed(site.operator, site.array.state, outcome)
                    reserved = volume.pair is QUORUM and outcome.status == ScsiStatus.RESERVATION_CONFLICT
                    return reserved or outcome.status == ScsiStatus.GOOD
            return False

        await wait_until(flushed, within=_SETTLE_SECONDS, what=f"{volume.pair.name} flushed", retry_on=(SessionError,))

    def summary(self) -> str:
        """Return a multi-line summary of the run."""
        counts = self.journal.counts

        def listed(prefix: str) -> str:
            chosen = sorted((name, count) for name, count in counts.items() if name.startswith(prefix))
            return ", ".join(f"{name.removeprefix(prefix)} {count}" for name, count in chosen) or "none"

        faults = ", ".join(f"{kind} {count}" for kind, count in sorted(self.faults.items()))
        blocks = sum(volume.blocks.written for volume in self._volumes.values())
        return "\n".join(
            [
                f"faults        {faults or 'none'}",
                f"writes        {counts['writes']}, acknowledged {counts['writes acknowledged']};"
                f" {blocks} blocks checked at both arrays after each cycle; {counts['reads checked']} reads checked",
                f"reservations  {listed('RESERVE ')}; released {counts['RELEASE']}",
                f"operator      {listed('operator ')}",
                f"qemu-img      {listed('qemu-img bench ') if self._qemu else 'not installed'}",
                f"descriptors   at most {self._most_descriptors} of a process",
                f"violations    {len(self.journal.violations) or 'none'}",
            ]
        )
