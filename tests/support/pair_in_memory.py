"""Two real replicas of a pair in one event loop, with an in-memory replication link and in-memory disks.

A test can cut the link at a chosen frame, stall a backing store, time out pair requests, and crash an array. A crash
loses all metadata that was not yet durable.
"""

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair.dirty_bitmap import PAGE_BYTES, REGION_BYTES, DirtyBitmap
from storage_model.pair.record import PairRecord, PairRefused
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Answer, Frame, FrameStream, FrameType
from storage_model.reservations.replicated import ReservationRecord
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.control.reservations import PairReservations
from target.replication.data_path.paired_volume import PairedVolume
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import LinkScheduler
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import Throttle
from target.runtime.state_watchdog import StateWatchdog
from target.scsi.device_server import DeviceServer
from target.scsi.peer_commands import ActiveNexuses, PeerCommands
from target.scsi.unit.command_row import MediumAccess
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.reservation_effects import LocalReservations
from tests.support.fake_disk import FakeDisk
from tests.support.plain_write import submit_write

BLOCK = 512
SERIALS = {"a": "30095", "b": "30096"}
REGIONS = 12


class Disk:
    """The state that survives a crash of an array: pair record, reservations, dirty bitmap pages and volume."""

    def __init__(self) -> None:
        self.record = PairRecord()
        self.reservations = ReservationRecord()
        self.entries: list[ReservationRecord] = []
        self.pages: dict[int, bytes] = {}
        self.volume = FakeDisk(REGIONS * REGION_BYTES, BLOCK)
        self.records: list[PairRecord] = []
        self.fails: Exception | None = None
        self.running = asyncio.Event()
        """Metadata saves stall while this event is clear."""
        self.running.set()
        self.watchdog: StateWatchdog | None = None
        """If set, metadata saves pass through this watchdog."""

    def put(self, record: PairRecord) -> None:
        """Persist ``record``. Deleting the pair (SMPL) also clears its reservation state."""
        self.record = record
        self.records.append(record)
        if record.state is PairState.SMPL:
            self.reservations = ReservationRecord()


class _Stores:
    """The metadata stores of one array process, valid until its crash. A save takes two event loop iterations."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self.alive = True

    async def save_pairs(self, records: Mapping[str, PairRecord]) -> None:
        await self._turn()
        for record in records.values():
            self._disk.put(record)
        await asyncio.sleep(0)

    async def save_pair_reservation(self, name: str, record: ReservationRecord) -> None:
        await self._turn()
        self._disk.reservations = record
        self._disk.entries.append(record)
        await asyncio.sleep(0)

    async def save(self, pages: Mapping[int, bytes]) -> None:
        await self._turn()
        self._disk.pages.update(pages)
        await asyncio.sleep(0)

    def _turn(self) -> Awaitable[None]:
        watchdog = self._disk.watchdog
        return self._reach_disk() if watchdog is None else watchdog.run(lambda: asyncio.create_task(self._reach_disk()))

    async def _reach_disk(self) -> None:
        await asyncio.sleep(0)
        await self._disk.running.wait()
        if not self.alive:
            await asyncio.get_running_loop().create_future()  # block forever: the process has crashed
        if self._disk.fails is not None:
            raise self._disk.fails


class Station(ABC):
    """One end of the in-memory link: an array with its pairs."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.serial = SERIALS[name]
        self.peer_serial = SERIALS["b" if name == "a" else "a"]
        self.wire: Wire
        self.end: End
        self.impatient = asyncio.Event()
        """If set, every wait for a pair request times out at once."""

    @abstractmethod
    def offers(self) -> dict[str, AdvertisedPair]: ...

    @abstractmethod
    def link_opened(self, offers: dict[str, AdvertisedPair]) -> None: ...

    @abstractmethod
    async def link_lost(self) -> None: ...

    @abstractmethod
    def serves(self, ldev: int) -> bool: ...

    @abstractmethod
    async def receive(self, frame: Frame) -> None: ...

    @abstractmethod
    async def end_tasks(self) -> None: ...

    async def wait(self, task: "asyncio.Task[int]", seconds: float) -> int:
        timeout = asyncio.create_task(self.impatient.wait())
        try:
            await asyncio.wait({task, timeout}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timeout.cancel()
        if not task.done():
            raise TimeoutError
        return task.result()


class Site(Station):
    """An array with one replica."""

    def __init__(
        self, name: str, fence: FenceLevel, quorum: bool, *, pair: str = "quorum0", group: str = "", ldev: int = 0
    ) -> None:
        super().__init__(name)
        self.ldev = ldev + (10 if name == "a" else 20)
        self.pair_name, self.group = pair, group
        self.identity = PairIdentity(
            pair, group or "qgrp", "quorum", self.serial, self.peer_serial, self.ldev, quorum, fence
        )
        self.disk = Disk()
        self._stores: _Stores | None = None
        self.replica: Replica
        self.control: PairControl
        self.volume: PairedVolume
        self.reservations: PairReservations
        self.lu: LogicalUnit
        self.server: DeviceServer

    async def start(self) -> None:
        self.load(End(self))
        await self.control.start()

    def load(self, end: "End", group: PairGroup | None = None) -> None:
        """Build the replica and its logical unit from the persisted state, without starting them."""
        bitmap = DirtyBitmap(self.disk.record.required_bytes or self.disk.volume.size_bytes)
        saved = bytearray(DirtyBitmap(self.disk.volume.size_bytes).to_bytes())
        for page, data in self.disk.pages.items():
            saved[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = data
        bitmap.load(bytes(saved))
        self._stores = stores = _Stores(self.disk)
        group = group or PairGroup("", stores, self.wait)
        dirty = DirtyRegions(bitmap, stores)
        self.replica = Replica(self.identity, self.disk.volume, self.disk.record, dirty, group.replicas, end)
        self.replica.copy.set_throttle(Throttle(sleep=lambda seconds: asyncio.sleep(seconds / 100)))
        self.reservations = PairReservations(self.replica, self.disk.reservations, stores)
        self.control = PairControl(self.replica, group, self.reservations)
        self.volume = PairedVolume(self.replica, self.control.pair.p_vol, self.control.pair.s_vol)
        self.lu = LogicalUnit(0, self.volume, UnitIdentity(self.pair_name), self.control)
        self.replica.hooks.on_resized = self.lu.on_capacity_changed
        self.server = DeviceServer({0: self.lu})
        self.replica.owner.attach(ActiveNexuses(self.server, self.lu))
        self.reservations.attach(LocalReservations(self.server, self.lu))
        self.control.attach(PeerCommands(self.server, self.lu))
        self.end = end

    def forget(self) -> None:
        """Discard all pending and future metadata saves of this process."""
        assert self._stores is not None
        self._stores.alive = False

    async def crash(self) -> None:
        """Simulate a process crash: discard pending saves, cut the link and stop all tasks."""
        self.forget()
        self.wire.cut()
        await self.end_tasks()
        await self.wire.drop_handlers(self)

    # Link callbacks

    def offers(self) -> dict[str, AdvertisedPair]:
        return {self.pair_name: self.offer}

    def link_opened(self, offers: dict[str, AdvertisedPair]) -> None:
        self.control.group.on_link_up(offers)

    async def link_lost(self) -> None:
        await self.control.on_link_down("the wire is cut")

    def serves(self, ldev: int) -> bool:
        return ldev == self.ldev

    async def receive(self, frame: Frame) -> None:
        await self.control.receive(frame)

    async def end_tasks(self) -> None:
        await self.control.group.stop()
        await self.control.stop()

    @property
    def offer(self) -> AdvertisedPair:
        size, identity = self.disk.volume.size_bytes, self.identity
        return AdvertisedPair(
            self.pair_name,
            self.ldev,
            size,
            BLOCK,
            identity.is_quorum,
            self.group,
            identity.fence,
            stretched=identity.is_stretched,
            leased=identity.uses_leases,
        )

    # Host operations

    def nexus(self, host: str = "host") -> ITNexus:
        return ITNexus(f"iqn.2026-11.org.pairvol:{host}-{self.name}", bytes.fromhex("00023d000001"))

    async def do(self, verb: PairVerb, **fields: Any) -> int:
        return await self.control.request(PairRequest(verb, self.serial, **fields))

    async def grow(self, size_bytes: int) -> None:
        """Enlarge the volume and advertise its size to the peer, as a reload does."""
        await self.control.growth.grow_volume(lambda: self.disk.volume.grow(size_bytes))
        for site in self.wire.sites:
            if self.wire.up and site is not self and isinstance(site, Site):
                site.control.growth.on_peer_resized(self.offer)

    async def claim(self, host: str = "host", *, epoch: int = 0) -> int:
        verb = PairVerb.RESYNC if self.replica.role is PairRole.P_VOL else PairVerb.SWAP_RESYNC
        return await self.do(verb, claim=self.nexus(host), expected_epoch=epoch)

    async def write(self, lba: int, text: str, host: str = "host") -> bool:
        """Write one block. Return False on RESERVATION CONFLICT; raise CheckCondition or VolumeError on failure."""
        self.control.check_current(MediumAccess.WRITE)
        if self.control.access_status(self.nexus(host), writes=True) is not ScsiStatus.GOOD:
            return False
        completion = submit_write(self.volume, lba * BLOCK, block(text))
        if completion is not None:
            return await completion
        await self.volume.write(lba * BLOCK, block(text))
        return True

    async def read(self, lba: int) -> str:
        self.control.check_current(MediumAccess.READ)
        self.control.access_status(self.nexus(), writes=False)
        return bytes(await self.volume.read(lba * BLOCK, BLOCK)).rstrip(b"\0").decode()

    async def medium(self, lba: int) -> str:
        return bytes(await self.disk.volume.read(lba * BLOCK, BLOCK)).rstrip(b"\0").decode()

    @property
    def owner(self) -> ITNexus | None:
        owner = self.replica.record.committed.owner
        return None if owner is None else owner.nexus


def block(text: str) -> bytes:
    return text.encode().ljust(BLOCK, b"\0")


class End:
    """The ``ReplicationLink`` implementation of one station."""

    def __init__(self, site: Station) -> None:
        self._site = site
        self.scheduler = LinkScheduler()
        self._number = 0
        self._waiting: dict[int, Callable[[Frame | LinkDown], None]] = {}
        self._asked: dict[int, tuple[int, int]] = {}
        self._ours = itertools.count(1)

    @property
    def is_up(self) -> bool:
        return self._site.wire.up

    def request(self, frame: Frame) -> Awaitable[Frame]:
        future: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
        self.send_request(frame, partial(_resolve, future))
        return future

    def send_request(self, frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        if not self.is_up:
            asyncio.get_running_loop().call_soon(on_reply, LinkDown("the wire is cut"))
            return
        self._number += 1
        frame.request = self._number
        self._waiting[self._number] = on_reply
        self._site.wire.carry(self._site, frame)

    def call_soon(self, call: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(call)

    def on_answer_ready(self, request: int) -> None:
        pass

    def send(self, frame: Frame) -> None:
        wire = self._site.wire
        if frame.type is FrameType.ANSWER:
            connection, frame.request = self._asked.pop(frame.request)
            if connection != wire.connection:
                return
        if self.is_up:
            wire.carry(self._site, frame)

    def asked(self, connection: int, number: int) -> int:
        """Renumber a received request, so that its reply is dropped if the connection has changed since."""
        ours = next(self._ours)
        self._asked[ours] = (connection, number)
        return ours

    def answered(self, frame: Frame) -> None:
        on_reply = self._waiting.pop(frame.request, None)
        if on_reply is not None:
            on_reply(frame)

    def fail(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for on_reply in waiting.values():
            asyncio.get_running_loop().call_soon(on_reply, LinkDown("the wire is cut"))


def _resolve(future: "asyncio.Future[Frame]", reply: Frame | LinkDown) -> None:
    if future.done():
        return
    if isinstance(reply, Frame):
        future.set_result(reply)
    else:
        future.set_exception(reply)
        future.exception()


Condition = Callable[[Frame], bool]


class Wire:
    """An in-memory link that delivers frames in order. An exception in a frame handler fails the test."""

    def __init__(self, a: Station, b: Station) -> None:
        self.sites = (a, b)
        a.wire = b.wire = self
        self.up = False
        self.carried: list[Frame] = []
        self.errors: list[BaseException] = []
        self.connection = 0
        self._losses: dict[asyncio.Task[None], Station] = {}
        self._handlers: dict[asyncio.Task[None], Station] = {}
        self._trap: tuple[Condition, bool] | None = None
        self._held: dict[Station, tuple[Callable[[], bool], list[tuple[int, bytes]]]] = {}

    async def connect(self) -> None:
        self._trap = None
        await asyncio.sleep(0)  # let a pending cut_at() take effect first
        if self.up:
            return
        await asyncio.gather(*self._losses, return_exceptions=True)
        self._losses.clear()
        self.up = True
        self.connection += 1
        a, b = self.sites
        a.link_opened(b.offers())
        b.link_opened(a.offers())

    def cut(self) -> None:
        if not self.up:
            return
        self.up = False
        for site in self.sites:
            site.end.fail()
            self._losses[asyncio.create_task(site.link_lost())] = site

    def cut_at(self, condition: Condition, *, delivered: bool) -> None:
        """Cut the link at the next matching frame: just after its delivery if ``delivered``, otherwise before."""
        self._trap = condition, delivered

    @contextmanager
    def slow_from(self, sender: Station, once: Callable[[], bool] = lambda: True) -> Iterator[None]:
        """Delay the frames of ``sender`` until the block exits, from the first one sent while ``once()`` is true."""
        self._held[sender] = once, []
        yield
        for connection, data in self._held.pop(sender)[1]:
            asyncio.get_running_loop().call_soon(self._deliver, connection, sender, data)

    def carry(self, sender: Station, frame: Frame) -> None:
        data = b"".join(bytes(part) for part in frame.encode())
        once, held = self._held.get(sender, (lambda: False, []))
        if held or once():
            held.append((self.connection, data))
        else:
            asyncio.get_running_loop().call_soon(self._deliver, self.connection, sender, data)

    def _deliver(self, connection: int, sender: Station, data: bytes) -> None:
        if not self.up or connection != self.connection:
            return
        (frame,) = FrameStream().receive_data(data)
        trapped = self._trap is not None and self._trap[0](frame)
        if trapped and self._trap is not None and not self._trap[1]:
            self._spring()
            return
        self.carried.append(replace(frame))
        receiver = self.sites[1 - self.sites.index(sender)]
        if frame.type is FrameType.ANSWER:
            receiver.end.answered(frame)
        elif not receiver.serves(frame.pair):
            self.carry(receiver, Frame(FrameType.ANSWER, request=frame.request, flags=Answer.NO_SUCH_PAIR))
        else:
            frame.request = receiver.end.asked(connection, frame.request)
            task = asyncio.create_task(self._receive(receiver, frame))
            self._handlers[task] = receiver
            task.add_done_callback(self._handlers.pop)
        if trapped:
            asyncio.get_running_loop().call_soon(self._spring)

    def _spring(self) -> None:
        self._trap = None
        self.cut()

    async def _receive(self, receiver: Station, frame: Frame) -> None:
        try:
            await receiver.receive(frame)
        except Exception as error:
            self.errors.append(error)
            self.cut()

    async def drop_handlers(self, site: Station) -> None:
        """Cancel the frame handlers and link loss handlers of ``site``."""
        tasks = [task for task, receiver in (self._handlers | self._losses).items() if receiver is site]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def stop(self) -> None:
        self.cut()
        await asyncio.gather(*self._losses, return_exceptions=True)
        for site in self.sites:
            await site.end_tasks()
            await self.drop_handlers(site)
        assert not self.errors, self.errors


class Pair:
    """Two sites and their link, with operations on the pair as a whole."""

    def __init__(self, fence: FenceLevel = FenceLevel.NEVER, quorum: bool = True) -> None:
        self.a = Site("a", fence, quorum)
        self.b = Site("b", fence, quorum)
        self.wire = Wire(self.a, self.b)

    async def start(self) -> None:
        await self.a.start()
        await self.b.start()
        await self.connect()

    async def connect(self) -> None:
        await self.wire.connect()
        await self.quiet()

    async def quiet(self) -> None:
        """Run the event loop for 400 iterations, enough for all work that needs no timer to finish."""
        for _ in range(400):
            await asyncio.sleep(0)

    async def proposed(self) -> None:
        """Wait until the next PROPOSE frame has been delivered."""
        before = len(self.wire.carried)
        for _ in range(400):
            await asyncio.sleep(0)
            if any(frame.type is FrameType.PROPOSE for frame in self.wire.carried[before:]):
                return
        raise AssertionError("nothing was proposed")

    async def until(self, state: PairState) -> None:
        await self.quiet()
        assert (self.a.replica.state, self.b.replica.state) == (state, state)

    async def mirror(self) -> None:
        """Create the pair with the P-VOL at A, and wait for PAIR."""
        await self.a.do(PairVerb.CREATE)
        await self.until(PairState.PAIR)

    async def arm(self) -> None:
        await self.mirror()
        await self.a.do(PairVerb.SPLIT)
        await self.until(PairState.PSUS)

    @property
    def p_vol(self) -> Site:
        return self.a if self.a.replica.role is PairRole.P_VOL else self.b

    async def recover(self) -> None:
        """Resync out of PSUE as an operator would, with the consistent replica as the source."""
        p_vol = self.p_vol
        record = p_vol.replica.record
        good = Side.P_VOL if record.was_in_sync else record.committed.source
        await p_vol.do(PairVerb.RECOVER, good_side=good)
        await self.until(PairState.PSUS if record.committed.should_arm else PairState.PAIR)

    def check_agreement(self) -> None:
        """Check invariant I1: all records ever persisted at either array have one committed value per epoch."""
        values: dict[int, Any] = {}
        for site in (self.a, self.b):
            for record in site.disk.records:
                committed = record.committed
                assert values.setdefault(committed.epoch, committed) == committed

    async def stop(self) -> None:
        for site in (self.a, self.b):
            site.disk.running.set()
            site.disk.volume.release()
            site.disk.fails = None
        await self.quiet()
        await self.wire.stop()
        self.check_agreement()


async def refusal(command: Awaitable[int]) -> Refusal | None:
    """Await a pair request and return the reason for its rejection, or None if it succeeded."""
    try:
        await asyncio.wait_for(command, 5)
    except PairRefused as refused:
        return refused.refusal
    return None


def is_type(kind: FrameType) -> Condition:
    return lambda frame: frame.type is kind


def answers_proposal(wire: Wire) -> Condition:
    """Return a condition that matches the ANSWER to the latest PROPOSE."""

    def condition(frame: Frame) -> bool:
        proposals = [carried.request for carried in wire.carried if carried.type is FrameType.PROPOSE]
        return frame.type is FrameType.ANSWER and frame.request in proposals[-1:] and bool(frame.payload)

    return condition


class VolatilePair(Pair):
    """A pair whose arrays can lose power."""

    def __init__(self, fence: FenceLevel = FenceLevel.NEVER) -> None:
        super().__init__(fence, quorum=False)
        self.volumes = {site.name: site.disk.volume for site in (self.a, self.b)}

    async def lose_power(self, name: str) -> None:
        """Simulate a power loss of array ``name``, then restart and reconnect it."""
        site = self.a if name == "a" else self.b
        await site.crash()
        self.volumes[name].power_cut()
        await site.start()
        await self.connect()
