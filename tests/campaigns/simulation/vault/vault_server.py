"""The simulated vault, the unreliable network that leads to it, and the invariants of its recovery points."""

import asyncio
from collections.abc import Callable, Sequence
from itertools import groupby

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.volume import VolumeError
from target.api.command import CommandSpec
from target.backup.model.policy import Rules
from target.backup.model.protocol import (
    COMMIT,
    READ,
    BeginRequest,
    Begun,
    RecoveryPoint,
    RegionsRequest,
    VolumeShape,
    WriteRequest,
)
from target.backup.vault.vault import Vault
from target.catalog.periods import find_period
from target.catalog.retention import Retention
from target.snapshots.side_file import count_regions
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import Environment
from tests.campaigns.simulation.vault.machines import GROUP, Server, State, summarize
from tests.support.vault_bench import SMALL_NODE_BYTES, count_slots, count_used
from tests.support.vault_files import FakeVaultFiles

_CLOCK_RATE = 1000
"""The vault's clock runs this much faster than the virtual time, so that periods and read leases end during a run."""
_RETENTION = {60: 3, 3600: 2}
_TIMEOUT_SECONDS = 0.3


class VaultServer(Server):
    """A real ``Vault`` on fake ``files``, and the ``VaultAccess`` of its sources."""

    def __init__(self, environment: Environment) -> None:
        super().__init__("oslo", environment)
        self.loss_rate = self.random.choice((0, 0.01, 0.04))
        self.histories: dict[str, list[State]] = {}
        """The states that the group has had, oldest first, by site."""
        self.checked_blocks = 0
        self.files = FakeVaultFiles(self.power)
        self._vault: Vault
        self._candidates: dict[str, Callable[[], Sequence[State]]] = {}  # the states since each transfer began
        self._contents: dict[str, State] = {}  # of each point, when it was first read
        self._times: dict[str, float] = {}  # of all points that have existed, oldest first

    def restart(self, *, is_power_lost: bool) -> None:
        self.process.kill()
        if is_power_lost:
            self.files.cut_power()
        self.start()

    async def serve(self) -> None:
        self._vault = self._make_vault()
        await self._vault.load()
        self._vault.resume_deletions()
        await self.check_points()

    def _make_vault(self) -> Vault:
        return Vault(
            self.name,
            self.files,
            Rules(Retention(minutes=_RETENTION[60], hours=_RETENTION[3600])),
            lambda: _CLOCK_RATE * self._loop.now(),
            lambda: self.random.randbytes(4).hex(),
        )

    def set_full(self, is_full: bool) -> None:
        """Fill the file system up to its reserve, or so suddenly that writes fail; or free it."""
        self.files.is_exhausted = is_full and self.random.random() < 0.5
        self.files.is_full = is_full and not self.files.is_exhausted

    # Network

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        """Lose or delay some requests and replies. Like ``VaultClient``, repeat only the requests for data."""
        while self.random.random() < self.loss_rate * (10 if isinstance(request, WriteRequest) else 1):
            kind, delay = self.random.choice((("lost request", 1e9), ("lost reply", 0), ("late request", 0.5)))
            self.journal.fault(kind, spec.name)
            _ = self.process.start(self._execute(spec, request, self.random.uniform(0, delay)))
            if not isinstance(request, RegionsRequest) or self.random.random() < 0.3:
                raise UserError("the connection was reset")
        reply = self.process.start(self._execute(spec, request, self.random.uniform(0, 0.002)))
        await asyncio.wait([reply], timeout=_TIMEOUT_SECONDS)
        result = reply.result() if reply.done() else UserError("the vault does not answer")
        if isinstance(result, UserError):
            raise result
        return result

    async def _execute[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT, delay_seconds: float
    ) -> ResultT | UserError:
        await asyncio.sleep(delay_seconds)
        try:
            result = await self._vault.call(spec, request) if self.is_ready else UserError("the vault is starting")
        except (UserError, VolumeError) as error:
            return UserError.of(error)
        if isinstance(request, BeginRequest) and isinstance(result, Begun):
            self._check_retention()
            first = len(history := self.histories[request.site]) - 1
            self._candidates[result.id] = lambda: history[first:]
            self.journal.note(request.site, "began transfer", result.id)
        if spec.name == COMMIT.name and isinstance(result, RecoveryPoint):
            self.journal.outcomes["recovery points"] += 1
            self._times.setdefault(result.id, result.created_at)
            self.process.start(self.check_points(newest=1)).add_done_callback(asyncio.Task.result)
        return result

    # Invariants

    def check_data(self, point: RecoveryPoint, state: State) -> None:
        """Check data that was read from ``point``, or restored from it."""
        self.checked_blocks += sum(map(len, state.values()))
        self.require(
            Invariant.STABLE_POINTS,
            self._contents.setdefault(point.id, state) == state,
            f"point {point.id} has changed",
        )
        is_real = state in self._candidates[point.id]()
        self.require(
            Invariant.EXACT_POINTS,
            is_real,
            f"point {point.id} is no state that {point.site} has had since its transfer began",
        )

    async def check_points(self, newest: int = 0) -> None:
        """Check the ``newest`` points, or all."""
        self._check_retention()
        for point in self._list_points()[-newest:]:
            reader = self._make_vault()  # without the cache and the leases of the running vault
            try:
                state = {each.name: await self._read_volume(reader, point, each) for each in point.volumes}
            except UserError as error:
                self.require(
                    Invariant.STABLE_POINTS,
                    point not in self._list_points(),
                    f"point {point.id} cannot be read: {error}",
                )
            else:
                self.check_data(point, state)

    def _list_points(self) -> list[RecoveryPoint]:
        backup = self._vault._backups.get(GROUP)
        return [each.describe() for each in backup.archive.points if not each.is_being_deleted] if backup else []

    async def _read_volume(self, reader: Vault, point: RecoveryPoint, shape: VolumeShape) -> dict[int, int]:
        regions = list(range(count_regions(shape.size_bytes)))
        return summarize(await reader.call(READ, RegionsRequest(GROUP, point.id, shape.name, regions)))

    def _check_retention(self) -> None:
        """Check that all points are intact, and include the newest and the first of each of the latest periods."""
        points = {each.id: each for each in self._vault.list_points().get(GROUP, [])}
        for point in points.values():
            self.require(
                Invariant.STABLE_POINTS, not point.problem, f"point {point.id} has become invalid: {point.problem}"
            )
            self._times[point.id] = point.created_at
        wanted = list(self._times)[-1:]
        for seconds, count in _RETENTION.items():
            periods = {key: find_period(time, seconds) for key, time in self._times.items()}
            wanted += [next(keys) for _, keys in groupby(periods, periods.get)][-count:]
        self.require(
            Invariant.RETENTION,
            points.keys() >= set(wanted),
            f"it must keep the points {wanted}, but has {list(points)}",
        )

    async def check_end(self) -> None:
        await self.check_points()
        self.require(
            Invariant.RETENTION, len(self._list_points()) <= 1 + sum(_RETENTION.values()), "expired points remain"
        )
        contents = self.files.contents
        stored = count_slots(contents, ".data"), count_slots(contents, ".map-b", SMALL_NODE_BYTES)
        self.require(Invariant.NO_LEFTOVERS, stored == await count_used(self._vault, GROUP), "leaked space")
        self.require(
            Invariant.NO_LEFTOVERS,
            sum("/points/" in each for each in contents) <= 2 * len(self._list_points()),
            "leaked manifests",
        )
