"""A real array (device server, pair control, two-phase commit) without sockets or disks, run one input at a time.

Everything that takes time is an explicit input: the completion of a metadata write, the timeout of a pending request,
and the arrival of a frame or command. The backing store and the bitmap are written immediately. A crash is modelled by
creating a new machine from the old one's :class:`DiskImage`.
"""

import asyncio
from asyncio import Future
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from storage_model.nexus import ITNexus
from storage_model.options.write_cache import CacheSetting
from storage_model.pair.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from storage_model.pair.record import PairEpoch, PairRecord, PairSettings, Restart
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Answer, Frame, FrameStream, FrameType, decode_parts
from storage_model.reservations.replicated import ReservationRecord
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from storage_model.volume import VolumeError
from target.catalog.tuning import Tuning
from target.replication.control.assembly import PairAssembly
from target.replication.control.control import PairControl
from target.replication.control.group import PairGroup
from target.replication.control.restart import fence_after_restart
from target.replication.replica import record_changes
from target.replication.replica.configured_groups import ConfiguredGroups
from target.replication.replica.detached import Detached
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import ReplicaUnit
from target.replication.replica.throttle import Throttle
from target.replication.resync.resync_queue import ResyncQueue
from target.runtime.pacer import Pacer
from target.runtime.shielding import shield
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.scsi.unit.task_set import TaskSet
from target.scsi.unit.unit_attention import UnitAttentions
from target.snapshots.array_snapshots import ArraySnapshots
from tests.campaigns.model_check.array_ports import BLOCK, CachedNumber, LinkEnd, NoBackoff, NumberVolume
from tests.campaigns.model_check.fingerprint import Fingerprint
from tests.campaigns.model_check.stepped_loop import TURNS_MAX, SteppedLoop
from tests.support.snapshot_storage import FakeCatalog, Power

SERIALS = ("30095", "30096")
PAIRS = ("quorum0", "data0", "log0")
"""Pair names. An image uses a prefix of this list; the first pair is the quorum pair."""
GROUP = "db"
LUN = 0
LINK = -1
"""Value of ``Output.to`` for a frame sent to the peer."""
_UNIT_ATTENTIONS_MAX = 4
_LOGINS = 3
"""Number of ISIDs that a host cycles through, enough for a new login to differ from the last one and the owner's."""


@dataclass(frozen=True, slots=True)
class DiskImage:
    """The state that survives a crash: the quorum pair's record, dirty bit and volume content (one number).

    ``others`` holds the images of further pairs. ``noticed`` is true once the array has detected, from the generation
    numbers, that one of the arrays was restored from a backup.
    """

    record: PairRecord
    marked: bool = False
    content: int = 0
    noticed: bool = False
    others: tuple[DiskImage, ...] = ()
    flushed: int = -1
    """The content that survives a power loss; -1 if all writes survive."""
    restart: Restart = Restart.RESTARTED
    """The way in which the previous run has ended."""
    saves_fail: bool = False
    """Whether every write to the state directory fails."""
    witness_mark: int = 0
    """The persisted witness counter."""
    reservations: tuple[str, ...] = ()
    """The encoded reservation record of an active/active quorum volume: the committed update, then any prepared one."""
    settings: PairSettings | None = None
    """The configuration of the first pair, if an operator has changed it."""
    write_cache: CacheSetting = CacheSetting.OFF
    """The configured write cache of all volumes, which is the same at both arrays."""

    @property
    def pairs(self) -> tuple[DiskImage, ...]:
        """The images of all pairs, the quorum pair first."""
        return (self, *self.others)

    @property
    def records(self) -> tuple[PairRecord, ...]:
        return tuple(each.record for each in self.pairs)

    def drop_caches(self, restart: Restart) -> DiskImage:
        """Return the image without its unflushed writes, for a start that detects ``restart``."""
        others = tuple(replace(each, content=each.flushed) for each in self.others)
        return replace(self, content=self.flushed, others=others, restart=restart)


class Output(NamedTuple):
    """A frame for the peer (``to`` is LINK) or a command outcome for a host (``to`` is the host number)."""

    to: int
    what: str
    data: bytes
    sent_epoch: int = 0
    """The epoch that the frame reports as prepared or committed; 0 for none."""
    durable_epoch: int = 0
    """The highest epoch that was durably prepared or committed when the frame was sent."""


class Command(NamedTuple):
    """A SCSI command in flight. Tag 0 denotes the host's own session, which has one command at a time."""

    what: str
    tag: int
    cdb: bytes
    data: bytes = b""
    lun: int = LUN


class View(NamedTuple):
    """The parts of an array's state that the model checker inspects between inputs."""

    image: DiskImage
    content: int
    """The value that a read of the quorum volume returns. A failing disk may not have stored it."""
    noting_loss: bool
    """Whether the array is about to record that its disk lost writes. Crashes in this window are not explored."""
    pending_save: DiskImage | None
    """The image including the metadata write in progress, which a crash may or may not preserve."""
    waiting: int
    """Number of requests that are waiting for a commit and can time out."""
    records: tuple[PairRecord, ...]
    """The in-memory pair records, the quorum pair first."""
    owner: ITNexus | None
    """The owner that may currently write the quorum volume, if this array has the P-VOL."""
    role: PairRole
    fetches: bool
    """Whether a read would first fetch the block from the peer."""
    holder: ITNexus | None
    link_up: bool
    losing: bool
    """Whether a link loss is still being handled, which prevents reconnecting."""
    busy: tuple[int, ...]
    """The hosts that have commands in flight."""
    starting: bool
    """Whether the array is still starting, with link and portals closed."""
    resting: bool
    """False if the last input was interrupted with callbacks still ready to run."""
    idle: bool
    errors: tuple[str, ...]
    writers: tuple[ITNexus, ...]
    """The I_T nexuses that have writes in flight."""
    logins: tuple[tuple[int, int], ...]
    """(host, number of its latest login) for each host."""
    active_active: ActiveActiveView | None = None
    arming: ArmingView | None = None


class ArmingView(NamedTuple):
    """The additional state that the model checker inspects in the scopes with challenges."""

    latest: PairEpoch
    """The quorum pair's epoch that is being saved, or else prepared, or else committed."""
    is_owner_logged_out: bool


class ActiveActiveView(NamedTuple):
    """The additional state that the model checker inspects for an active/active pair."""

    whole: bool
    """Whether the pair is connected and failover-ready, with the witness as arbiter."""
    alone: bool
    """Whether the array has taken over and is standalone."""
    asks: bool
    """Whether a request to the witness is pending."""
    ticks: int
    """Number of sleeping tasks."""
    here: bool
    """Whether the array considers the witness usable."""
    news: bool
    """Whether the witness status has changed since the last heartbeat to the peer."""
    looks: bool
    """Whether the array is due to poll the witness."""
    is_polling: bool
    awaits_winner: bool
    """Whether the array has polled the witness since its start, but may not claim a register yet."""
    leased: bool
    """Whether the array holds a lease, so that it would serve a read without confirmation from the peer."""
    has_granted_lease: bool
    """Whether the array has granted a lease, which must expire before it can take over."""
    ready: bool
    """Like ``whole``, but a prepared epoch is allowed if it keeps the pair in PAIR and keeps the arbiter."""
    wwids: tuple[str, ...] = ()
    """The WWID of each replica, in scopes with operators."""
    serves: tuple[str, ...] = ()
    """The WWID of each replica that accepts writes without the peer, else "", in scopes with operators."""
    is_isolated: bool = False
    has_stopped: bool = False
    """Whether a planned stop has finished, so that the process is about to exit."""


def nexus_of(host: int, site: int, *, control: bool = False, login: int = 1) -> ITNexus:
    """Return the I_T nexus of the host or, with ``control``, of its shim. As in open-iscsi, the ISID counts logins."""
    what = "shim" if control else "host"
    return ITNexus(f"iqn.2026-11.org.pairvol:{what}-{host}-{'ab'[site]}", bytes.fromhex("00023d0000") + bytes([login]))


def is_host(nexus: ITNexus | None, host: int, site: int) -> bool:
    """Return True if the nexus belongs to any login of the host."""
    return nexus is not None and nexus.initiator_name == nexus_of(host, site).initiator_name


def _never(*arguments: object) -> bool:
    return False


def _do_nothing(*arguments: object) -> None:
    pass


async def _await_nothing(*arguments: object) -> None:
    pass


class _FenceOnly(Detached):
    """A ``ReplicaUnit`` that shares only the fence and the settings with the real ``unit``."""

    def __init__(self, unit: ReplicaUnit) -> None:
        super().__init__()
        self._unit = unit
        self.losers_drained = unit.losers_drained

    def get_tuning(self) -> Tuning:
        return self._unit.get_tuning()

    def is_cache_allowed(self) -> bool:
        return self._unit.is_cache_allowed()

    def set_winner(self, initiator_name: str) -> None:
        self._unit.set_winner(initiator_name)
        self.losers_drained = self._unit.losers_drained


class _Member:
    """One pair at this array, exported as logical unit ``lun``. Also serves as the pair's bitmap store."""

    def __init__(
        self,
        lun: int,
        identity: PairIdentity,
        image: DiskImage,
        array: ArrayMachine,
        assembly: PairAssembly,
    ) -> None:
        self._array = array
        self.volume = array.volume(image)
        self.pages = {0: bytes([1]) + bytes(PAGE_BYTES - 1)} if image.marked else {}
        bitmap = DirtyBitmap(BLOCK)
        if image.marked:
            bitmap.load(self.pages[0])
        self.unit = LogicalUnit(
            lun, self.volume, UnitIdentity(str(lun + 1)), tuning=Tuning(write_cache=array.write_cache)
        )
        self.control = assembly.create_pair(
            identity,
            self.volume,
            image.record,
            DirtyRegions(bitmap, self),
            unit=self.unit,
            store=Detached(),
            throttle=Throttle(sleep=array.pass_time),
        )
        if not self.volume.is_plain:
            self.unit.vectored_volume = None  # commands still try the volume's synchronous methods, one at a time
        self.replica = self.control.replica
        # To keep the state space small, the model has no unit attentions from the pair, and no grace period. It
        # replicates mode pages and resets only for active/active pairs.
        self.replica.unit = _FenceOnly(self.replica.unit)
        self.replica.peer.grace_seconds = 0.0
        if not identity.is_active_active:
            vars(self.control.lu_sync).update(on_connected=_do_nothing, replicate=_await_nothing)
        if not array.has_challenges:
            vars(self.control.quorum_owner.arming).update(
                challenge=_do_nothing, _start_timer=_do_nothing, _end_challenge=_do_nothing
            )

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """Store the bitmap pages immediately."""
        self._array.check_save()
        self.pages.update(pages)

    def image(self, record: PairRecord) -> DiskImage:
        marked = bool(self.pages and any(self.pages[0]))
        return DiskImage(record, marked, self.volume.disk, flushed=self.volume.flushed)


def ldev(lun: int, site: int) -> int:
    """Return the LDEV number by which the peer's frames address the volume."""
    return 10 + 2 * lun + site


class ArrayMachine:
    """One array, started from an image. An input is the name of one of its methods followed by the arguments.

    The first ``grouped`` pairs form a consistency group. ``recovers`` enables automatic resync after a fault.
    """

    has_challenges = False
    """Whether a quorum disk with an owner can arm itself. Otherwise only an operator's split arms it."""

    def __init__(
        self,
        site: int,
        image: DiskImage,
        hosts: tuple[int, ...],
        fence: FenceLevel,
        grouped: int = 0,
        *,
        recovers: bool = False,
    ) -> None:
        self.loop = SteppedLoop.make()
        self.site = site
        self._grouped = grouped
        self._recovers = recovers
        self._restart = image.restart
        self.write_cache = image.write_cache
        self.records = dict(zip(PAIRS, image.records, strict=False))
        self.pending_save: tuple[dict[str, PairRecord], Future[None]] | None = None
        self.waiting: list[Future[None]] = []
        self.outputs: list[Output] = []
        self.losing: asyncio.Task[None] | None = None
        self.handshake: asyncio.Task[None] | None = None
        self.noticed = image.noticed
        self.sessions: list[asyncio.Task[None]] = []
        self._names: dict[ITNexus, int] = {}
        self._logins: dict[ITNexus, _Login] = {}
        asyncio.events._set_running_loop(self.loop)
        try:
            self.link = LinkEnd(self.loop, self.carry)
            self._make_pairs(image, fence)
        finally:
            asyncio.events._set_running_loop(None)
        first = self.members[PAIRS[0]]
        self.replica = first.replica
        self.unit = first.unit
        owner = image.record.committed.owner
        self._hosts = {host: nexus_of(host, site) for host in hosts}
        for host, nexus in self._hosts.items():
            if owner is not None and owner.nexus == nexus:
                self._hosts[host] = nexus_of(host, site, login=2)  # the previous owner logs in as a new nexus
            for each in (self._hosts[host], nexus_of(host, site, control=True)):
                self._names[each] = host
                self.server.nexus_established(each)
        for member in self.members.values():
            member.unit.unit_attentions.pending.clear()  # already reported at login
        self.starting = self._spawn(self._start())
        self.loop.run_until_quiet()

    def _make_pairs(self, image: DiskImage, fence: FenceLevel) -> None:
        units: dict[int, LogicalUnit] = {}
        self.server = DeviceServer(units)
        self._assembly = PairAssembly(
            records=self,
            server=self.server,
            link=self.link,
            snapshots=ArraySnapshots(FakeCatalog(Power(0)), lambda: 0.0, self.pass_time),
            resync_queue=ResyncQueue(self.pass_time),
            pacer=Pacer(self.server.host_load, lambda: 0.0, self.pass_time),  # without time, hosts are never busy
            now=lambda: 0,
            sleep=self.pass_time,
            wait_for=self._wait_within,
            array=self,
            configured=ConfiguredGroups(),
        )
        self.groups: list[PairGroup] = []
        self.members: dict[str, _Member] = {}
        for lun, (name, each) in enumerate(zip(PAIRS, image.pairs, strict=False)):
            self.members[name] = _Member(lun, self.identity(name, lun, fence), each, self, self._assembly)
            units[lun] = self.members[name].unit

    def find_group(self, name: str, is_active_active: bool) -> PairGroup:
        for group in self.groups:
            if group.name == name and group.is_active_active is is_active_active:
                return group
        group = self._assembly.create_group(name, is_active_active)
        self.groups.append(group)
        group.replicas.images = None
        group.auto_resync.backoff = NoBackoff(self.pass_time)
        vars(group.auto_resync).update(_must_queue=_never)  # these scopes cannot fill the resync queue
        if not self._recovers:
            vars(group.auto_resync).update(start=_do_nothing)
        return group

    async def on_regrouped(self) -> None:
        raise AssertionError("the scope has no change of group")

    async def before_resync(self, control: PairControl, request: PairRequest) -> PairRequest:
        return request  # no scope replaces an array

    async def pass_time(self, seconds: float) -> None:
        """Implement the product's ``sleep``. It ends at once."""
        await asyncio.sleep(0)

    def load_pair_reservation(self, name: str) -> ReservationRecord:
        """Return no reservations. Only active/active quorum volumes have any."""
        return ReservationRecord()

    async def save_pair_reservation(self, name: str, record: ReservationRecord) -> None:
        raise AssertionError("the scope has no reservations")

    def volume(self, image: DiskImage) -> NumberVolume:
        """Create the backing store of a replica."""
        return NumberVolume(image.content) if image.flushed < 0 else CachedNumber(image.content, image.flushed)

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        """Return the configured identity of a pair."""
        site = self.site
        group = GROUP if lun < self._grouped else name
        return PairIdentity(name, group, name, SERIALS[site], SERIALS[1 - site], ldev(lun, site), lun == LUN, fence)

    async def _start(self) -> None:
        for group in self.groups:
            await fence_after_restart(group.replicas, self._restart)
        for member in self.members.values():
            await member.control.start()

    # ----------------------------------------------------------------------------------------------------------- inputs

    def apply(self, step: tuple[Any, ...]) -> tuple[Output, ...]:
        """Apply one input, run the loop until it is idle, and return the outputs.

        ``("early", turns, *step)`` stops after ``turns`` loop iterations, so that the next input interrupts the work.
        """
        name, *arguments = step
        turns = TURNS_MAX
        if name == "early":
            turns, name, *arguments = arguments
        asyncio.events._set_running_loop(self.loop)
        try:
            getattr(self, name)(*arguments)
        finally:
            asyncio.events._set_running_loop(None)
        self.loop.turn(turns)
        for member in self.members.values():
            member.unit.tasks.all()  # listing tasks splits up batched writes, so always do it at this point
        outputs = self.outputs
        self.outputs = []
        return tuple(outputs)

    def rest(self) -> None:
        """Do nothing, so that :meth:`apply` only finishes the interrupted work."""

    def link_opened(self, rolled_back: str = "") -> None:
        """Receive the peer's HELLO.

        ``rolled_back`` is the serial number of an array that it shows to be rolled back.
        """
        self.link.is_up = True
        if rolled_back:
            self.handshake = self._spawn(self._handshake_with_rollback(rolled_back))
        else:
            self._meet()

    async def _handshake_with_rollback(self, serial: str) -> None:
        """Persist the rollback before the handshake, as ``Peer`` does."""
        for member in self.members.values():
            await record_changes.save_quarantined(member.replica, (serial,))
        self.noticed = True
        self.handshake = None
        self._meet()

    def _meet(self) -> None:
        advertised = self.list_peer_pairs()
        for group in self.groups:
            group.on_link_up(advertised)

    def list_peer_pairs(self) -> dict[str, AdvertisedPair]:
        """Return the pairs in the peer's HELLO. Both arrays have the same configuration."""
        return {
            name: AdvertisedPair(
                name,
                ldev(member.unit.lun, 1 - self.site),
                BLOCK,
                BLOCK,
                member.replica.identity.is_quorum,
                member.replica.identity.group,
                member.replica.identity.fence,
                active_active=member.replica.identity.is_active_active,
                leased=member.replica.identity.uses_leases,
                auto_failover=member.replica.identity.has_auto_failover,
                write_cache=self.write_cache,
            )
            for name, member in self.members.items()
        }

    def link_lost(self) -> None:
        """Handle the loss of the connection at this end."""
        self.link.fail()
        self.losing = self._spawn(self._lose_link())

    async def _lose_link(self) -> None:
        if self.handshake is not None:
            await asyncio.wait([self.handshake])
        await asyncio.gather(*(member.control.on_link_down("the link is cut") for member in self.members.values()))

    def frame(self, data: bytes) -> None:
        """Receive a frame from the peer."""
        (frame,) = FrameStream().receive_data(data)
        if frame.type is FrameType.ANSWER:
            self.link.answered(frame)
            return
        frame.request = self.link.asked(frame.request)
        self.link.handling(frame.request, self._spawn(self._receive(frame)))

    def disk_fails(self) -> None:
        """Make the quorum volume's disk lose all writes until a flush detects the failure."""
        self.members[PAIRS[0]].volume.fails()

    def saved(self) -> None:
        """Complete the pending metadata write."""
        assert self.pending_save is not None
        records, future = self.pending_save
        self.records |= records
        self.pending_save = None
        future.set_result(None)

    def time_out(self, number: int) -> None:
        """Time out one request that is waiting for a commit."""
        _awaken(self.waiting[number])

    def command(self, host: int, command: Command) -> None:
        """Receive a SCSI command. Tags above 0 belong to the shim's control session."""
        nexus = nexus_of(host, self.site, control=True) if command.tag else self._hosts[host]
        self.sessions.append(self._spawn(self._execute(nexus, command)))

    def reset(self, host: int) -> None:
        """Receive a LOGICAL UNIT RESET."""
        self.sessions.append(self._spawn(self._reset(self._hosts[host])))

    def gone(self, host: int) -> None:
        """End the host's sessions after a shim crash, and log in again without waiting for the host's old commands."""
        self.relogin(host)
        old = self._hosts[host]
        self.sessions.append(self._spawn(self.server.nexus_lost(old)))
        new = self._hosts[host] = nexus_of(host, self.site, login=old.isid[-1] % _LOGINS + 1)
        self._names[new] = host
        self.server.nexus_established(new)
        self.unit.unit_attentions.pending.pop(new, None)

    def relogin(self, host: int) -> None:
        """Reinstate the shim's control session. The new session waits for the commands of the old one."""
        self._log_in_again(nexus_of(host, self.site, control=True))

    # ------------------------------------------------------------------------------ interfaces used by the product code

    async def save_pairs(self, records: Mapping[str, PairRecord]) -> None:
        """Implement ``RecordStore``. Writes are serialized, and finish even if the caller is cancelled."""
        while self.pending_save is not None:
            await shield(self.pending_save[1])
        future = self.loop.create_future()
        self.pending_save = dict(records), future
        await shield(future)

    def check_save(self) -> None:
        """Raise VolumeError if a write to the state directory fails now."""

    async def _wait_within(self, task: asyncio.Task[int], seconds: float) -> int:
        waiter: Future[None] = self.loop.create_future()
        task.add_done_callback(lambda _: _awaken(waiter))
        self.waiting.append(waiter)
        try:
            await waiter
        finally:
            self.waiting.remove(waiter)
        if not task.done():
            raise TimeoutError
        return task.result()

    # ---------------------------------------------------------------------------------------------------------- outputs

    def carry(self, frame: Frame) -> None:
        """Send a frame to the peer."""
        data = b"".join(bytes(part) for part in frame.encode())
        known = [0]
        for record in self.records.values():
            known += [record.committed.epoch, record.prepared.epoch if record.prepared is not None else 0]
        self.outputs.append(Output(LINK, frame.type.name, data, _sent_epoch(frame), max(known)))

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return self.loop.create_task(coroutine)

    async def _receive(self, frame: Frame) -> None:
        while self.handshake is not None:
            await shield(self.handshake)
        member = next((each for each in self.members.values() if ldev(each.unit.lun, self.site) == frame.pair), None)
        if member is None:  # as in ``Peer``: an active/active pair may not have finished its handshake yet
            self.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.NO_SUCH_PAIR))
            return
        try:
            epoch = frame.epoch
            content = member.volume.content
            await member.control.receive(frame)
            if frame.type is FrameType.WRITE and member.volume.content != content:
                assert epoch == member.replica.record.committed.epoch, "I5: a write from an old epoch was applied"
        except Exception as error:
            if self.link.is_up or not isinstance(error, VolumeError):  # otherwise a failed save has closed the link
                self.loop.errors.append(f"handling a frame from the peer raised {error!r}")

    async def _execute(self, nexus: ITNexus, command: Command) -> None:
        login = self._logins.get(nexus)
        if login is not None:
            await login.done.wait()
            if login.dropped:
                return  # the session was replaced before its login completed
        for _ in range(_UNIT_ATTENTIONS_MAX):
            task = ScsiTask(nexus, command.lun, command.tag, command.cdb, command.data, 4096)
            outcome = await self.carry_out(task)
            if command.tag or not _is_unit_attention(outcome):  # the shim handles unit attentions itself
                break
        if not task.is_aborted:
            head = bytes([command.tag, outcome.status, len(outcome.sense)])
            data = head + outcome.sense + bytes(outcome.data_in)
            self.outputs.append(Output(self._names[nexus], command.what, data))

    async def carry_out(self, task: ScsiTask) -> TaskOutcome:
        """Execute a task as a transport would."""
        return await self.server.execute(task)

    async def _reset(self, nexus: ITNexus) -> None:
        await self.server.manage_tasks(nexus, TaskFunction.LOGICAL_UNIT_RESET, LUN, 0)
        self.outputs.append(Output(self._names[nexus], "LUN RESET", bytes([0, ScsiStatus.GOOD, 0])))

    def _log_in_again(self, nexus: ITNexus) -> None:
        if nexus in self._logins:
            self._logins[nexus].dropped = True
        self._logins[nexus] = login = _Login()
        self.sessions.append(self._spawn(self._lose(nexus, login)))

    async def _lose(self, nexus: ITNexus, login: _Login) -> None:
        await self.server.nexus_lost(nexus)
        if self._logins.get(nexus) is login:
            del self._logins[nexus]
        login.done.set()
        self.server.nexus_established(nexus)
        self.unit.unit_attentions.pending.pop(nexus, None)

    # ------------------------------------------------------------------------------------------------- state inspection

    def image(self, *, with_pending: bool) -> DiskImage:
        """Return the image that a crash would leave now, with or without the pending metadata write."""
        saving = self.pending_save[0] if with_pending and self.pending_save is not None else {}
        first, *others = (member.image((self.records | saving)[name]) for name, member in self.members.items())
        return replace(first, others=tuple(others), noticed=self.noticed, write_cache=self.write_cache)

    def digest(self) -> bytes:
        """Return the fingerprint of the array's state."""
        self.sessions = [task for task in self.sessions if not task.done()]
        return Fingerprint({"TaskSet": _tasks_of}).digest(self.roots())

    def roots(self) -> tuple[Any, ...]:
        """Return the objects from which all state that affects the array's behaviour is reachable."""
        return (
            self.image(with_pending=False),
            self.pending_save,
            self.waiting,
            self.starting.done(),
            self.members,
            self.groups,
            self.link,
            self.losing if self.losing is not None and not self.losing.done() else None,
            self.handshake,
            [_unit_state(member.unit) for member in self.members.values()],
            sorted((self._names[nexus], str(nexus)) for nexus in self._logins),
            self._hosts,
            self.sessions,
            self.loop.tasks,
            [(handle._callback, handle._args) for handle in self.loop.ready],  # type: ignore[attr-defined]
            tuple(self.loop.errors),
        )

    def view(self) -> View:
        replica = self.replica
        image = self.image(with_pending=False)
        volume = self.members[PAIRS[0]].volume
        idle = not self.loop.tasks and not self.loop.ready
        sessions = self.unit.tasks.all()
        valid = not replica.record.is_owner_in_doubt
        # No host can write while a commit is being persisted: the gate is closed, and waiters check again.
        valid &= not replica.host_gate.close_count or replica.host_gate.in_flight > 0
        return View(
            image=image,
            content=volume.content,
            noting_loss=volume.has_lost_writes and SERIALS[self.site] not in image.record.disk_failed and not idle,
            pending_save=None if self.pending_save is None else self.image(with_pending=True),
            waiting=len(self.waiting),
            records=tuple(member.replica.record for member in self.members.values()),
            owner=replica.owner.current if valid and replica.role is PairRole.P_VOL else None,
            role=replica.role,
            fetches=replica.is_fetching and replica.dirty.is_out_of_sync(0),
            holder=self.unit.reservation.scsi2_holder,
            link_up=self.link.is_up,
            losing=self.losing is not None and not self.losing.done(),
            busy=tuple(sorted({self._names.get(task.nexus, LINK) for task in sessions})),
            starting=not self.starting.done(),
            resting=not self.loop.ready,
            idle=idle,
            errors=tuple(self.loop.errors),
            writers=tuple(sorted({task.nexus for task in sessions if task.cdb[0] == OperationCode.WRITE_10}, key=str)),
            logins=tuple((host, nexus.isid[-1]) for host, nexus in self._hosts.items()),
        )


class _Login:
    """A login that waits for the old session's commands to end. ``dropped`` is set if a newer login replaces it."""

    def __init__(self) -> None:
        self.done = asyncio.Event()
        self.dropped = False


def _sent_epoch(frame: Frame) -> int:
    if frame.type is FrameType.PAIR_STATUS:
        return PairEpoch.decode(decode_parts(frame.payload, None)[0].decode()).epoch
    answers = frame.type is FrameType.ANSWER and frame.flags == Answer.DONE
    return frame.epoch if answers or frame.type is FrameType.PROPOSE else 0


def _awaken(future: Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _unit_state(unit: LogicalUnit) -> Any:
    commands = _tasks_of(unit.tasks)
    attentions = _attentions_of(unit.unit_attentions)
    return unit.reservation.holder, unit.aptpl.lock, commands, attentions, unit.range_lock, unit.write_fence.winner


def _tasks_of(tasks: TaskSet) -> Any:
    """Describe a task set by position, because its keys are memory addresses."""
    place = {key: number for number, key in enumerate(tasks._tasks)}
    watchers = [(sorted(place[key] for key in waiting), notify) for waiting, notify in tasks._watchers]
    return list(tasks._tasks.values()), watchers, tasks.holds


def _attentions_of(attentions: UnitAttentions) -> Any:
    return sorted((str(nexus), tuple(queue)) for nexus, queue in attentions.pending.items())


def _is_unit_attention(outcome: TaskOutcome) -> bool:
    if outcome.status != ScsiStatus.CHECK_CONDITION:
        return False
    return decode_sense(outcome.sense).sense_key == SenseKey.UNIT_ATTENTION
