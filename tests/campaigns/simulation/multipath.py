"""A host of active/active pairs, which handles paths and retries like Linux with dm-multipath."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from math import inf

from initiator_shim.initiator.command_executor import execute_with_ua_retry, parse_sense
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.timeouts import HOST_COMMAND_TIMEOUT_SECONDS, HOST_PATH_TIMEOUT_SECONDS
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.chaos.active_active.history import EMPTY, Kind, Operation
from tests.campaigns.simulation.arrays import LUNS, PORTAL, REGIONS
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import BLOCK, number_of, numbered
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.features import DATA, Change
from tests.campaigns.simulation.host_machine import SHIM, HostMachine
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.oracle import Oracle
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import READ_CAPACITY_10, SYNCHRONIZE_CACHE, read_cdb, write_cdb

BLOCKS = 4
"""The number of blocks of each volume for which all hosts compete."""
_INQUIRIES = (
    build_command("INQUIRY", read=36).cdb,
    build_command("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER, read=255).cdb,
)
_RETRY_SECONDS = 0.2
_PATH_CHECK_SECONDS = 1.0
_MAX_ATTEMPTS = 30


class Verdict(Enum):
    """A host's interpretation of the result of a command."""

    GOOD = auto()
    MISCOMPARE = auto()
    NOT_EXECUTED = auto()
    """BUSY, TASK SET FULL or a unit attention. The host retries on the same path."""
    RETRY = auto()
    """The command may have been executed, and the host retries on the same path."""
    PATH_FAILED = auto()
    """The command may have been executed, and the host retries on another path."""
    RESCAN = auto()
    """The LUN has another WWID now."""
    CONFLICT = auto()
    WRITE_PROTECTED = auto()
    DISK_ERROR = auto()


_FINAL = (Verdict.GOOD, Verdict.MISCOMPARE, Verdict.CONFLICT, Verdict.WRITE_PROTECTED, Verdict.DISK_ERROR)
"""The verdicts that reach the application. Multipath software does not retry them on another path."""


def judge(outcome: ScsiOutcome) -> Verdict:
    """Return the verdict of Linux's SCSI layer and dm-multipath on a result."""
    sense = parse_sense(outcome)
    if sense is None:
        verdicts = {ScsiStatus.GOOD: Verdict.GOOD, ScsiStatus.RESERVATION_CONFLICT: Verdict.CONFLICT}
        is_busy = outcome.status in (ScsiStatus.BUSY, ScsiStatus.TASK_SET_FULL)
        return Verdict.NOT_EXECUTED if is_busy else verdicts.get(ScsiStatus(outcome.status), Verdict.RETRY)
    match sense.sense_key, sense.asc_ascq:
        case SenseKey.MISCOMPARE, _:
            return Verdict.MISCOMPARE
        case SenseKey.UNIT_ATTENTION, _:
            return Verdict.NOT_EXECUTED
        case (SenseKey.ABORTED_COMMAND, _) | (SenseKey.NOT_READY, 0x040A):
            return Verdict.RETRY
        case SenseKey.ILLEGAL_REQUEST, AscAscq.LOGICAL_UNIT_NOT_SUPPORTED:
            return Verdict.RESCAN
        case SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED:
            return Verdict.WRITE_PROTECTED
        case SenseKey.DATA_PROTECT | SenseKey.MEDIUM_ERROR, _:
            return Verdict.DISK_ERROR
    return Verdict.PATH_FAILED


@dataclass
class HostPath:
    """A host's session with one array, and the WWID that the host found there for each pair."""

    array: str
    client: Client
    reattach: Callable[[int], None]
    """Asks the operator to admit the host to the new disk at a LUN."""
    wwids: dict[str, str] = field(default_factory=dict)
    in_flight: Counter[str] = field(default_factory=Counter)
    """The number of commands without a response, by pair."""
    failed_until: float = 0.0
    _session: IscsiSession | None = None
    _dropped: set[str] = field(default_factory=set)

    async def open(self, pair: str) -> tuple[IscsiSession, str]:
        """Return the session and the pair's WWID, which is read again after each login. Raises SessionError."""
        session = await self.client.session()
        if session is not self._session:
            self._session = session
            self.wwids = {}
        wwids = self.wwids
        if pair not in wwids:
            for cdb in _INQUIRIES:
                outcome = await execute_with_ua_retry(session, LUNS[pair], cdb, b"", 255, HOST_PATH_TIMEOUT_SECONDS)
                if outcome.status != ScsiStatus.GOOD:
                    raise SessionError("INQUIRY failed")
            wwids[pair] = bytes(outcome.data_in[4:]).decode()
        return session, wwids[pair]

    def drop_disk(self, pair: str) -> None:
        """Drop the pair's disk, whose WWID has changed."""
        self.wwids.pop(pair, None)
        self._dropped.add(pair)

    def reattach_when_idle(self, pair: str) -> None:
        """Have the host reattached if it has dropped the pair's disk, and no command uses that disk any more."""
        if pair in self._dropped and not self.in_flight[pair]:
            self._dropped.remove(pair)
            self.reattach(LUNS[pair])


@dataclass
class _Command:
    """An application's command. ``wwid`` is set by the first attempt; ``failed`` has the values of failed attempts."""

    pair: str
    lba: int
    kind: Kind
    wwid: str = ""
    failed: list[int] = field(default_factory=list)


class MultipathHost(HostMachine):
    """A host at the site of ``array``, with a path to each of ``arrays``. All its results go to the oracle."""

    def __init__(self, name: str, array: str, arrays: tuple[str, ...], sites: SimulatedSites, oracle: Oracle) -> None:
        super().__init__(name, array, sites.network, has_shim=sites.features.has_shims)
        self.paths: dict[str, HostPath] = {}
        self.think = 1.0
        self.may_be_registered = False
        self.contested = {pair: list(range(BLOCKS)) for pair in sites.features.pairs}
        """The LBAs for which hosts compete, by pair. After a growth, they include the first and the last added one."""
        self._arrays = arrays
        self._machines = {each.name: each for each in sites.arrays}
        self._features = sites.features
        self._oracle = oracle
        self._durability = Durability(sites.journal, sites.arrays, sites.order)
        self._seen: dict[tuple[str, int], int] = {}

    def start_cluster(self) -> None:
        initiator = f"iqn.2026-11.org.pairvol:{self.name}"
        for array in self._arrays:
            portal = (self.name, SHIM) if self.has_shim and array == self.array else (array, PORTAL)
            client = Client(initiator, bytes.fromhex("00023d000001"), *portal)
            self.paths[array] = HostPath(array, client, partial(self._machines[array].reattach, initiator))
        super().start_cluster()

    async def _run_cluster(self) -> None:
        resizing = [self._resize()] if self._features.change is Change.GROWTH else []
        await asyncio.gather(self._work(), self._work(), *resizing)

    @property
    def in_flight(self) -> int:
        """The number of commands without a response."""
        return sum(path.in_flight.total() for path in self.paths.values())

    @property
    def has_resized(self) -> bool:
        return len(self.contested[DATA]) > BLOCKS

    async def _resize(self) -> None:
        """Use the added blocks as soon as all paths report them, as ``multipathd resize map`` does.

        After a growth at one array alone, the paths to the other have failed, so one path is enough.
        """
        before = REGIONS[DATA] * REGION_BYTES // BLOCK
        while not self.has_resized:
            await asyncio.sleep(_RETRY_SECONDS)
            capacities = [await self._read_capacity(path) for path in self.paths.values()]
            if (blocks := max(capacities) if self._features.grows_alone else min(capacities)) > before:
                self.contested[DATA] += [before, blocks - 1]

    async def _read_capacity(self, path: HostPath) -> int:
        """Return the number of blocks, or 0 if the command fails."""
        try:
            outcome = await path.client.execute(LUNS[DATA], READ_CAPACITY_10, b"", 8, HOST_COMMAND_TIMEOUT_SECONDS)
        except SessionError:
            return 0
        return int.from_bytes(outcome.data_in[:4]) + 1 if outcome.status == ScsiStatus.GOOD else 0

    async def _work(self) -> None:
        random = self._random
        pairs = self._features.data_pairs
        while True:
            await asyncio.sleep(self.think * random.expovariate(1.0))
            if not self.working:
                return
            pair = random.choice(pairs)
            path = self._choose_path()
            chance = random.random()
            if chance < 0.03:
                await self._flush(pair, path)
            elif chance < 0.1:
                await self._read_during_write(pair, path)
            elif chance < 0.25:
                await self._write_region(pair, random.randrange(REGIONS[pair]), path)
            else:
                (kind,) = random.choices((Kind.READ, Kind.WRITE, Kind.SWAP), weights=(4, 4, 2))
                await self._run(_Command(pair, random.choice(self.contested[pair]), kind), path)
                if kind is not Kind.READ and self._is_end_of_commit():
                    await self._commit(pair, self._choose_path())

    async def _commit(self, pair: str, path: HostPath) -> None:
        """Flush, and sometimes add a series of commits, as a database does."""
        await self._flush(pair, path)
        for _ in range(self._random.choice((0, 0, 0, 5))):
            await self._run(_Command(pair, self._random.choice(self.contested[pair]), Kind.WRITE), path)
            await self._flush(pair, path)

    def _is_end_of_commit(self) -> bool:
        share = self._features.commit_share
        return share > 0 and self._random.random() < share

    def _choose_path(self) -> HostPath:
        """Return a random working path, or else the path that the path checker tries next."""
        paths = list(self.paths.values())
        working = [path for path in paths if path.failed_until <= self._journal.clock()]
        return self._random.choice(working) if working else min(paths, key=lambda path: path.failed_until)

    async def _read_during_write(self, pair: str, path: HostPath) -> None:
        """Write a block, and meanwhile read it in a batch with another block, and then on the other path."""
        lba, other = self._random.sample(range(BLOCKS), 2)
        other_path = next((each for each in self.paths.values() if each is not path), path)

        async def read() -> None:
            await asyncio.sleep(0.0005 * self._random.random())
            await asyncio.gather(*(self._run(_Command(pair, each, Kind.READ), path) for each in (lba, other)))
            await self._run(_Command(pair, lba, Kind.READ), other_path)

        await asyncio.gather(self._run(_Command(pair, lba, Kind.WRITE), path), read())

    async def _write_region(self, pair: str, region: int, path: HostPath) -> bool:
        """Write with FUA outside the contested blocks, so that a resync has several regions to copy in turn."""
        lba = region * REGION_BYTES // BLOCK + BLOCKS
        value = self._oracle.new_value()
        write = self._durability.begin_write(pair, value)
        if is_written := await self._succeeds(path, pair, write_cdb(lba, 1, fua=True), numbered(value, 1)):
            self._durability.on_write_acknowledged(write, path.array, fua=True)
        return is_written

    async def write_every_region(self, array: str) -> None:
        """Write to the volumes in turn, each time after the previous write has succeeded. Any process may call this."""

        async def write() -> None:
            for region in reversed(range(max(REGIONS[pair] for pair in self._features.data_pairs))):
                for pair in self._features.data_pairs:
                    while not await self._write_region(pair, region % REGIONS[pair], self.paths[array]):  # noqa: ASYNC110 (time is virtual)
                        await asyncio.sleep(_RETRY_SECONDS)

        await self.call(write)

    async def _flush(self, pair: str, path: HostPath) -> None:
        covered = self._durability.begin_flush(pair)
        if await self._succeeds(path, pair, SYNCHRONIZE_CACHE):
            self._durability.check(covered, path.array)

    async def _succeeds(self, path: HostPath, pair: str, cdb: bytes, data: bytes = b"") -> bool:
        try:
            outcome = await path.client.execute(LUNS[pair], cdb, data, timeout=HOST_COMMAND_TIMEOUT_SECONDS)
        except SessionError:
            path.failed_until = self._journal.clock() + _PATH_CHECK_SECONDS
            return False
        return outcome.status == ScsiStatus.GOOD

    async def _run(self, command: _Command, path: HostPath) -> None:
        """Send a command until it has a final result, changing the path after a path failure."""
        for _ in range(_MAX_ATTEMPTS):
            await asyncio.sleep(max(0.0, path.failed_until - self._journal.clock()))
            verdict = await self._attempt(command, path)
            if verdict in _FINAL or verdict is Verdict.RESCAN or not self.working:
                return
            if verdict is Verdict.PATH_FAILED:
                path.failed_until = self._journal.clock() + _PATH_CHECK_SECONDS
                path = self._choose_path()
            else:
                await asyncio.sleep(_RETRY_SECONDS)

    async def complete(self, kind: Kind, pair: str, array: str, lba: int = 0) -> None:
        """Send a read or a write on the path to ``array`` until it succeeds. Any process may call this."""
        await self.call(lambda: self._complete(_Command(pair, lba, kind), array))

    async def _complete(self, command: _Command, array: str) -> None:
        while (verdict := await self._attempt(command, self.paths[array], may_change_path=False)) is not Verdict.GOOD:
            if verdict is Verdict.RESCAN:
                command = _Command(command.pair, command.lba, command.kind)
            await asyncio.sleep(_RETRY_SECONDS)

    async def _attempt(self, command: _Command, path: HostPath, *, may_change_path: bool = True) -> Verdict:
        """Send a command once. Each attempt of a write has its own value, so that the oracle can tell them apart."""
        try:
            session, wwid = await path.open(command.pair)
        except SessionError:
            return Verdict.PATH_FAILED
        command.wwid = command.wwid or wwid
        if wwid != command.wwid:
            return Verdict.RESCAN
        value = self._oracle.new_value()
        began = self._journal.clock()
        expected = self._seen.get((wwid, command.lba), EMPTY) if command.kind is Kind.SWAP else EMPTY
        unknown = Operation(f"{self.name} via {path.array}", command.kind, value, expected, began, inf)
        outcome = None
        mirrored = self._durability.begin_write(command.pair, value)
        path.in_flight[command.pair] += 1
        try:
            outcome = await session.execute(*_encode(command, unknown), HOST_COMMAND_TIMEOUT_SECONDS)
        except SessionError:
            session.close()
        finally:  # also if the host loses power
            path.in_flight[command.pair] -= 1
            verdict = self._record(command, unknown, outcome)
        if verdict is Verdict.GOOD and command.kind is not Kind.READ:
            fua = command.kind is Kind.WRITE and _has_fua(value)
            self._durability.on_write_acknowledged(mirrored, path.array, fua=fua)
        if verdict is Verdict.RESCAN:
            path.drop_disk(command.pair)
        path.reattach_when_idle(command.pair)
        if outcome is None and may_change_path:
            await asyncio.sleep(HOST_PATH_TIMEOUT_SECONDS)  # open-iscsi's replacement_timeout
            # A write that is stuck in the host's own shim or SAN can arrive at any time, at any array.
            if not (self._features.has_host_faults or self.has_shim):
                command.failed.append(value)
        return verdict

    def _record(self, command: _Command, sent: Operation, outcome: ScsiOutcome | None) -> Verdict:
        """Report the result of an attempt to the oracle, and return its verdict."""
        oracle = self._oracle
        now = self._journal.clock()
        verdict = Verdict.PATH_FAILED if outcome is None else judge(outcome)
        self._journal.outcomes[f"host {verdict.name}"] += 1
        kind = sent.kind
        value = sent.value
        ended = now if verdict in (Verdict.GOOD, Verdict.MISCOMPARE) else inf
        if verdict is Verdict.WRITE_PROTECTED:
            self._journal.violated(
                Invariant.NO_FALSE_REJECTION,
                f"{sent.who} got DATA PROTECT, write protected, for an active/active volume",
            )
        shows_admission = verdict is Verdict.CONFLICT or (verdict is Verdict.GOOD and kind is not Kind.READ)
        if shows_admission and command.pair == DATA and not self.may_be_registered:
            oracle.check_admission(command.wwid, sent.who, sent.began, is_conflict=verdict is Verdict.CONFLICT)
        if outcome is not None and verdict is Verdict.GOOD:
            value = number_of(bytes(outcome.data_in[:8])) if kind is Kind.READ else value
            self._seen[command.wwid, command.lba] = value
            for failed in command.failed:
                oracle.retried(failed)
        elif verdict is Verdict.MISCOMPARE:
            kind = Kind.MISCOMPARE
        elif outcome is not None:
            sense = parse_sense(outcome)
            result = ScsiStatus(outcome.status).name if sense is None else f"{sense.sense_key:X}/{sense.asc_ascq:04X}"
            self._journal.note(sent.who, kind.name, command.pair, value, "fails with", result)
            if sense is not None and sense.asc_ascq == AscAscq.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE:
                self._journal.violated(
                    Invariant.NO_FALSE_REJECTION,
                    f"{sent.who}: block {command.lba} is out of range, but was within the capacity",
                )
            if _promises_no_effect(kind, outcome):
                oracle.not_executed(value, result)
                return verdict
            command.failed.append(value)
        if kind is not Kind.READ or verdict is Verdict.GOOD:
            oracle.add(command.wwid, command.lba, Operation(sent.who, kind, value, sent.expected, sent.began, ended))
        return verdict


def _promises_no_effect(kind: Kind, outcome: ScsiOutcome) -> bool:
    """Return True if a failed write or COMPARE AND WRITE must not have been executed.

    A plain write is harmless to repeat, so the documentation lets it take effect despite BUSY or NOT READY.
    """
    sense = parse_sense(outcome)
    key = None if sense is None else sense.sense_key
    if outcome.status == ScsiStatus.BUSY or key == SenseKey.NOT_READY:
        return kind is Kind.SWAP
    return judge(outcome) in (Verdict.NOT_EXECUTED, Verdict.CONFLICT)


def _has_fua(value: int) -> bool:
    return value % 10 == 0


def _encode(command: _Command, operation: Operation) -> tuple[int, bytes, bytes, int]:
    """Return the LUN, the CDB, the data to send and the number of bytes to receive."""
    lun = LUNS[command.pair]
    data = numbered(operation.value, 1)
    if command.kind is Kind.READ:
        return lun, read_cdb(command.lba, 1), b"", BLOCK
    if command.kind is Kind.WRITE:
        return lun, write_cdb(command.lba, 1, fua=_has_fua(operation.value)), data, 0
    return (
        lun,
        build_command("COMPARE AND WRITE", lba=command.lba, blocks=1).cdb,
        numbered(operation.expected, 1) + data,
        0,
    )
