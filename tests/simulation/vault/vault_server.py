"""The simulated vault, the unreliable network that leads to it, and the invariants of its recovery points."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import groupby

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotState
from storage_model.volume import SpaceExhausted, VolumeError
from target.backup.copier import Copier, format_checksum, select_all
from target.backup.images import SnapshotImage
from target.backup.vault import StoredPoint, Vault, describe_point
from target.model.backup.periods import find_period
from target.model.backup.protocol import BeginRequest, Begun, RecoveryPoint, RegionsRequest, VolumeShape, WriteRequest
from target.model.management.command import CommandSpec, RequestT, ResultT
from target.snapshots.interfaces import SnapshotLost
from tests.simulation.sites import Environment
from tests.simulation.vault.machines import GROUP, Disk, Server, State
from tests.support.snapshot_storage import FakeSideFiles

_CLOCK_RATE = 1000
"""The vault's clock runs this much faster than the virtual time, so that periods and read leases end during a run."""
_RETENTION = {300: 2, 1500: 2}
_TIMEOUT_SECONDS = 0.3


class VaultServer(Server):
    """The ``VaultStorage`` of a real ``Vault``, and the ``VaultAccess`` of its sources."""

    def __init__(self, environment: Environment) -> None:
        super().__init__("oslo", environment)
        self.loss_rate = self.random.choice((0, 0.01, 0.04))
        self.histories: dict[str, list[State]] = {}
        """The states that the group has had, oldest first, by site."""
        self.checked_blocks = 0
        self._candidates: dict[str, Callable[[], Sequence[State]]] = {}  # the states since each transfer began
        self._contents: dict[str, State] = {}  # of each point, when it was first read
        self._times: dict[str, float] = {}  # of all points that have existed, oldest first

    async def serve(self) -> None:
        self._vault = Vault(
            self.name,
            self.snapshots,
            self,
            _RETENTION,
            lambda: _CLOCK_RATE * self._loop.now(),
            lambda: self.random.randbytes(4).hex(),
        )
        await self.check_points()

    # Storage

    async def provide(self, name: str, shape: VolumeShape) -> str:
        if (disk := self.disks.get(shape.name)) is None:
            disk = self.disks[shape.name] = Disk(shape.size_bytes, self.power)
            store = self.stores[shape.name] = FakeSideFiles(self.power)
            await self.snapshots.attach(shape.name, disk, store)
        if shape.size_bytes < disk.size_bytes:
            raise UserError("the request is older than the growth of the volume")
        if shape.size_bytes > disk.size_bytes:
            await disk.grow(shape.size_bytes)
        return shape.name

    async def check_space(self, volume: str, length_bytes: int) -> None:
        await self.stores[volume].check_space(length_bytes)
        await self.power.step()

    async def on_committed(self, name: str, volumes: Collection[str]) -> None:
        self.journal.outcomes["recovery points"] += 1
        self.process.start(self.check_points(newest=1)).add_done_callback(asyncio.Task.result)

    def set_full(self, is_full: bool) -> None:
        """Fill the file system up to its reserve, or so suddenly that writes fail; or free it."""
        is_sudden = is_full and self.random.random() < 0.5
        for store in self.stores.values():
            store.is_full = is_full and not is_sudden
        for file in self.list_files():
            file.fail("write", SpaceExhausted("ENOSPC")) if is_sudden else file.repair()

    # Network

    async def call(self, spec: CommandSpec[RequestT, ResultT], request: RequestT) -> ResultT:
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

    async def _execute(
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
        return result

    # Invariants

    def check_data(self, point: RecoveryPoint, state: State) -> None:
        """Check data that was read from ``point``, or restored from it."""
        self.checked_blocks += sum(map(len, state.values()))
        self.require(self._contents.setdefault(point.id, state) == state, f"point {point.id} has changed")
        is_real = state in self._candidates[point.id]()
        self.require(is_real, f"point {point.id} is no state that {point.site} has had since its transfer began")

    async def check_points(self, newest: int = 0) -> None:
        """Check the ``newest`` points, or all."""
        self._check_retention()
        for stored in self._vault.list_points().get(GROUP, [])[-newest:]:
            with suppress(SnapshotLost):  # it has expired, or else the next check reports it
                await self._check_point(stored)

    async def _check_point(self, stored: StoredPoint) -> None:
        self.check_data(describe_point(stored), await self.read_snapshot([record for record, _ in stored]))
        for record, origin in stored:
            image = SnapshotImage(record.size_bytes, self.snapshots.get_snapshots(record.volume), record.number)
            checksum = await Copier().compute_checksum(image, select_all(record.size_bytes))
            self.require(format_checksum(checksum) == origin.checksum, f"point {origin.id} has a wrong checksum")

    def _check_retention(self) -> None:
        """Check that all points are intact, and include the newest and the first of each of the latest periods."""
        points = {each.id: each for each in map(describe_point, self._vault.list_points().get(GROUP, []))}
        for point in points.values():
            self.require(not point.problem, f"point {point.id} has become invalid: {point.problem}")
            self._times[point.id] = point.created_at
        wanted = list(self._times)[-1:]
        for seconds, count in _RETENTION.items():
            periods = {key: find_period(time, seconds) for key, time in self._times.items()}
            wanted += [next(keys) for _, keys in groupby(periods, periods.get)][-count:]
        self.require(points.keys() >= set(wanted), f"it must keep the points {wanted}, but has {list(points)}")

    async def check_end(self) -> None:
        states = [each.state for each in self.snapshots.list_records(volume="db")]
        self.require(len(states) <= 1 + sum(_RETENTION.values()), "expired points remain")
        self.require(all(each.state is SnapshotState.VALID for each in self.snapshots.list_records()), "leaked space")
