"""One real array without its sockets and disks: device server, pair control and votes, stepped by hand.

What takes time at an array is an input here. The metadata store's write is pending until it is told to be durable; who
waits for a decision gives up when told to; frames and commands arrive when they are delivered. The medium and the
bitmap are written at once. A crash is not an input: a new machine is made of the :class:`DiskImage` that was left.
"""

import asyncio
import logging
from asyncio import Future
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from storage_model.nexus import ITNexus
from storage_model.pair.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairRole
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Answer, Frame, FrameStream, FrameType, decode_parts
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.pairs.control import PairControl
from target.pairs.group import PairGroup
from target.remote_copy.dirty_regions import DirtyRegions
from target.remote_copy.paired_volume import PairedVolume
from target.remote_copy.replica import Replica
from target.scsi.device_server import DeviceServer
from target.scsi.unit.active_nexuses import ActiveNexuses
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.scsi.unit.task_set import TaskSet
from target.scsi.unit.unit_attention import UnitAttentions
from tests.model_check.array_ports import BLOCK, LinkEnd, NumberVolume
from tests.model_check.fingerprint import Fingerprint
from tests.model_check.stepped_loop import TURNS_MAX, SteppedLoop

SERIALS = ("30095", "30096")
PAIRS = ("quorum0", "data0", "log0")
"""An image has the first few of these; the very first is the quorum volume."""
GROUP = "db"
LUN = 0
LINK = -1
"""In an :class:`Output`: it goes to the other array."""
_UNIT_ATTENTIONS_MAX = 4
_LOGINS = 3
"""How many ISIDs a host counts through: enough that a new login has neither the old one's nor the owner's."""

log = logging.getLogger("pairvol")


@dataclass(frozen=True, slots=True)
class DiskImage:
    """All that survives a crash: the quorum pair's record, its bitmap, and its volume, whose content is one number.

    ``others`` has the same of further pairs. ``noticed``: the array knows of the one restore that there was, by the
    state counts of both.
    """

    record: PairRecord
    marked: bool = False
    content: int = 0
    noticed: bool = False
    others: "tuple[DiskImage, ...]" = ()
    flushed: int = -1
    """What of the content a loss of power leaves; -1: all."""
    lost_power: bool = False
    witness_mark: int = 0
    """See ``witness.registers.MarkStore``."""

    @property
    def pairs(self) -> "tuple[DiskImage, ...]":
        """All of them, the quorum pair first."""
        return (self, *self.others)

    @property
    def records(self) -> tuple[PairRecord, ...]:
        return tuple(each.record for each in self.pairs)


class Output(NamedTuple):
    """What an array says: a frame to the other one (``to`` is LINK), or the outcome of a command to a session."""

    to: int
    what: str
    data: bytes
    told_epoch: int = 0
    """The epoch that the frame says to be voted for or decided; 0 for none."""
    durable_epoch: int = 0
    """What this array has durably voted for or adopted when it says so."""


class Command(NamedTuple):
    """A SCSI command on its way; ``tag`` 0 is the host's own session, which has one command at a time."""

    what: str
    tag: int
    cdb: bytes
    data: bytes = b""
    lun: int = LUN


class View(NamedTuple):
    """What the explorer has to know of an array at rest."""

    image: DiskImage
    content: int
    """What is read of the quorum volume: a disk that fails may not have it."""
    noting_loss: bool
    """Its disk has lost writes, and the array is about to note it: a crash in this very moment is not explored."""
    pending_save: DiskImage | None
    """With what is not durable yet: a crash may lose it, or just not."""
    waiting: int
    """How many wait for a decision and could give up."""
    records: tuple[PairRecord, ...]
    """What the halves go by, of the quorum pair first."""
    owner: ITNexus | None
    """Who may update the quorum volume here now, as its owner at the P-VOL."""
    role: PairRole
    fetches: bool
    """What is read here would be fetched from the other array first."""
    holder: ITNexus | None
    link_up: bool
    losing: bool
    """The loss of the link is still being dealt with: no new one yet."""
    busy: tuple[int, ...]
    """Sessions with commands under way."""
    starting: bool
    """Neither link nor portals are open yet."""
    resting: bool
    """False after an input that ended early."""
    idle: bool
    errors: tuple[str, ...]
    writers: tuple[ITNexus, ...]
    """Whose writes are under way."""
    logins: tuple[tuple[int, int], ...]
    """Which login of each host is the last one."""
    stretched: "StretchedView | None" = None


class StretchedView(NamedTuple):
    """What is asked of an array whose pair hosts at both sites write."""

    whole: bool
    """It mirrors, and knows whom to ask if the other array is lost."""
    alone: bool
    """It has gone on without the other one."""
    asks: bool
    """It waits for the witness's answer."""
    ticks: int
    """How many of its tasks wait for time to pass."""
    here: bool
    """It believes that it reaches the witness."""
    news: bool
    """That is not yet told to the other array."""
    looks: bool
    """It is about to look for the witness in any case."""
    leased: bool
    """It would answer a read without a word of the other array."""
    promises: bool
    """It does not go on alone before its clock has."""


def nexus_of(host: int, site: int, *, control: bool = False, login: int = 1) -> ITNexus:
    """The host's own session, or that of its shim. open-iscsi counts the ISID of the host's up with each login."""
    what = "shim" if control else "host"
    return ITNexus(f"iqn.2026-11.org.pairvol:{what}-{host}-{'ab'[site]}", bytes.fromhex("00023d0000") + bytes([login]))


def is_host(nexus: ITNexus | None, host: int, site: int) -> bool:
    """True if it is one of the host's, whichever login made it."""
    return nexus is not None and nexus.initiator_name == nexus_of(host, site).initiator_name


class _Member:
    """One pair at this array, as the logical unit ``lun``; :meth:`save` is its ``MarkStore``."""

    def __init__(
        self, lun: int, identity: PairIdentity, image: DiskImage, group: PairGroup, link: LinkEnd, volume: NumberVolume
    ) -> None:
        self.volume = volume
        self.pages = {0: bytes([1]) + bytes(PAGE_BYTES - 1)} if image.marked else {}
        bitmap = DirtyBitmap(BLOCK)
        if image.marked:
            bitmap.load(self.pages[0])
        self.replica = Replica(identity, self.volume, image.record, DirtyRegions(bitmap, self), group.replicas, link)
        self.control = PairControl(self.replica, group)
        paired = PairedVolume(self.replica, self.control.pair.p_vol, self.control.pair.s_vol)
        self.unit = LogicalUnit(lun, paired, UnitIdentity(str(lun + 1)), self.control)

    async def save(self, pages: Mapping[int, bytes]) -> None:
        """``MarkStore``: at once."""
        self.pages.update(pages)

    def image(self, record: PairRecord) -> DiskImage:
        marked = bool(self.pages and any(self.pages[0]))
        return DiskImage(record, marked, self.volume.disk, flushed=self.volume.flushed)


def ldev(lun: int, site: int) -> int:
    """The number of a volume, by which the other array's frames name it."""
    return 10 + 2 * lun + site


class ArrayMachine:
    """One array, started from an image. An input is the name of a method below and its arguments.

    ``grouped`` of its pairs belong to one consistency group; each of the others is alone. ``recovers``: after a fault
    they mirror again by themselves.
    """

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
        self.records = dict(zip(PAIRS, image.records, strict=False))
        self.pending_save: tuple[dict[str, PairRecord], Future[None]] | None = None
        self.waiting: list[Future[None]] = []
        self.outputs: list[Output] = []
        self.losing: asyncio.Task[None] | None = None
        self.meeting: asyncio.Task[None] | None = None
        self.noticed = image.noticed
        self.sessions: list[asyncio.Task[None]] = []
        self._names: dict[ITNexus, int] = {}
        self._logins: dict[ITNexus, _Login] = {}
        asyncio.events._set_running_loop(self.loop)
        try:
            self.link = LinkEnd(self.loop, self.carry)
            self._make_pairs(image, fence, grouped)
            for group in self.groups if recovers else ():
                group.enable_auto_resync(lambda seconds: asyncio.sleep(0))
        finally:
            asyncio.events._set_running_loop(None)
        first = self.members[PAIRS[0]]
        self.replica, self.unit = first.replica, first.unit
        self.server = DeviceServer({member.unit.lun: member.unit for member in self.members.values()})
        for member in self.members.values():
            member.replica.owner.attach(ActiveNexuses(self.server, member.unit))
        owner = image.record.committed.owner
        self._hosts = {host: nexus_of(host, site) for host in hosts}
        for host, nexus in self._hosts.items():
            if owner is not None and owner.nexus == nexus:
                self._hosts[host] = nexus_of(host, site, login=2)  # who owned the volume comes back as another nexus
            for each in (self._hosts[host], nexus_of(host, site, control=True)):
                self._names[each] = host
                self.server.nexus_established(each)
        for member in self.members.values():
            member.unit.unit_attentions.pending.clear()  # told at their logins
        self.starting = self._spawn(self._start())
        self.loop.run_until_quiet()

    def _make_pairs(self, image: DiskImage, fence: FenceLevel, grouped: int) -> None:
        together = PairGroup(GROUP, self, self._wait_within)
        self.groups = [together] if grouped else []
        self.members: dict[str, _Member] = {}
        for lun, (name, each) in enumerate(zip(PAIRS, image.pairs, strict=False)):
            group = together if lun < grouped else PairGroup("", self, self._wait_within)
            if group is not together:
                self.groups.append(group)
            self.members[name] = _Member(
                lun, self.identity(name, lun, fence), each, group, self.link, self.volume(each)
            )

    def volume(self, image: DiskImage) -> NumberVolume:
        """What a pair's half lies on."""
        return NumberVolume(image.content)

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        """What the configuration says of a pair."""
        site = self.site
        return PairIdentity(name, "", name, SERIALS[site], SERIALS[1 - site], ldev(lun, site), lun == LUN, fence)

    async def _start(self) -> None:
        for member in self.members.values():
            await member.control.start()

    # ----------------------------------------------------------------------------------------------------------- inputs

    def apply(self, step: tuple[Any, ...]) -> tuple[Output, ...]:
        """One input, until the array is at rest; what it said meanwhile.

        ``("early", turns, *step)`` ends after so many turns of the loop: the next input comes before the array is at
        rest.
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
            member.unit.tasks.all()  # who looks at a run of writes takes it apart: so do it always at the same moment
        outputs, self.outputs = self.outputs, []
        return tuple(outputs)

    def rest(self) -> None:
        """No input: the array comes to rest."""

    def link_opened(self, turned_back: str = "") -> None:
        """The other array's HELLO is here; it shows that the array with this serial number has an earlier state."""
        self.link.is_up = True
        if turned_back:
            self.meeting = self._spawn(self._meet_turned_back(turned_back))
        else:
            self._meet()

    async def _meet_turned_back(self, serial: str) -> None:
        """Durable first, as ``Peer`` does it."""
        for member in self.members.values():
            await member.replica.save_rolled_back((serial,))
        self.noticed, self.meeting = True, None
        self._meet()

    def _meet(self) -> None:
        offers = {
            name: AdvertisedPair(
                name,
                ldev(member.unit.lun, 1 - self.site),
                BLOCK,
                BLOCK,
                member.replica.identity.is_quorum,
                GROUP if len(member.control.group.replicas) > 1 else "",
                member.replica.identity.fence,
                stretched=member.replica.identity.is_stretched,
                leased=member.replica.identity.uses_leases,
            )
            for name, member in self.members.items()
        }
        for group in self.groups:
            group.on_link_up(offers)

    def link_lost(self) -> None:
        """The connection is gone, as this end sees it."""
        self.link.fail()
        self.losing = self._spawn(self._lose_link())

    async def _lose_link(self) -> None:
        if self.meeting is not None:
            await asyncio.wait([self.meeting])
        await asyncio.gather(*(member.control.on_link_down("the link is cut") for member in self.members.values()))

    def frame(self, data: bytes) -> None:
        """A frame of the other array arrives."""
        (frame,) = FrameStream().receive_data(data)
        if frame.type is FrameType.ANSWER:
            self.link.answered(frame)
            return
        frame.request = self.link.asked(frame.request)
        self.link.handling(frame.request, self._spawn(self._receive(frame)))

    def disk_fails(self) -> None:
        """The quorum volume's disk keeps nothing any more, until a flush finds out."""
        self.members[PAIRS[0]].volume.fails()

    def saved(self) -> None:
        """What was being saved is durable."""
        assert self.pending_save is not None
        records, future = self.pending_save
        self.records |= records
        self.pending_save = None
        future.set_result(None)

    def impatient(self, number: int) -> None:
        """One that waits for a decision gives up: so many seconds have passed."""
        _awaken(self.waiting[number])

    def command(self, host: int, command: Command) -> None:
        """A SCSI command arrives; the shim's own session has tags above 0."""
        nexus = nexus_of(host, self.site, control=True) if command.tag else self._hosts[host]
        self.sessions.append(self._spawn(self._execute(nexus, command)))

    def reset(self, host: int) -> None:
        """LOGICAL UNIT RESET."""
        self.sessions.append(self._spawn(self._reset(self._hosts[host])))

    def gone(self, host: int) -> None:
        """The host's sessions have ended with its shim; it logs in anew, and waits for no command of the old one."""
        self.relogin(host)
        old = self._hosts[host]
        self.sessions.append(self._spawn(self.server.nexus_lost(old)))
        new = self._hosts[host] = nexus_of(host, self.site, login=old.isid[-1] % _LOGINS + 1)
        self._names[new] = host
        self.server.nexus_established(new)
        self.unit.unit_attentions.pending.pop(new, None)

    def relogin(self, host: int) -> None:
        """The shim's own session was dropped and opened again: reinstatement waits for the commands of the old one."""
        self._log_in_again(nexus_of(host, self.site, control=True))

    # ------------------------------------------------------------------------------------- ports of the code under test

    async def save_pairs(self, records: Mapping[str, PairRecord]) -> None:
        """``RecordStore``: one at a time, and to its end also if whoever asked for it has given up."""
        while self.pending_save is not None:
            await asyncio.shield(self.pending_save[1])
        future = self.loop.create_future()
        self.pending_save = dict(records), future
        await asyncio.shield(future)

    async def _wait_within(self, task: "asyncio.Task[int]", seconds: float) -> int:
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

    # ----------------------------------------------------------------------------------------------------- what it does

    def carry(self, frame: Frame) -> None:
        """Send a frame to the other array."""
        data = b"".join(bytes(part) for part in frame.encode())
        known = [0]
        for record in self.records.values():
            known += [record.committed.epoch, record.prepared.epoch if record.prepared is not None else 0]
        self.outputs.append(Output(LINK, frame.type.name, data, _told_epoch(frame), max(known)))

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        return self.loop.create_task(coroutine)

    async def _receive(self, frame: Frame) -> None:
        while self.meeting is not None:
            await asyncio.shield(self.meeting)
        member = next((each for each in self.members.values() if ldev(each.unit.lun, self.site) == frame.pair), None)
        if member is None:  # as ``Peer`` does it: the halves of a stretched pair may not have met yet
            self.link.send(Frame(FrameType.ANSWER, request=frame.request, flags=Answer.NO_SUCH_PAIR))
            return
        try:
            epoch, content = frame.epoch, member.volume.content
            await member.control.receive(frame)
            if frame.type is FrameType.WRITE and member.volume.content != content:
                assert epoch == member.replica.record.committed.epoch, "I5: a write of a past epoch has landed"
        except Exception as error:
            self.loop.errors.append(f"a frame of the other array ends with {error!r}")

    async def _execute(self, nexus: ITNexus, command: Command) -> None:
        login = self._logins.get(nexus)
        if login is not None:
            await login.done.wait()
            if login.dropped:
                return  # its session is gone before it was there
        for _ in range(_UNIT_ATTENTIONS_MAX):
            task = ScsiTask(nexus, command.lun, command.tag, command.cdb, command.data, 4096)
            outcome = await self.carry_out(task)
            if command.tag or not _is_unit_attention(outcome):  # the shim's own code deals with its own
                break
        if not task.is_aborted:
            head = bytes([command.tag, outcome.status, len(outcome.sense)])
            data = head + outcome.sense + bytes(outcome.data_in)
            self.outputs.append(Output(self._names[nexus], command.what, data))

    async def carry_out(self, task: ScsiTask) -> TaskOutcome:
        """As a transport does it."""
        return await self.server.execute(task)

    async def _reset(self, nexus: ITNexus) -> None:
        await self.server.manage_tasks(nexus, TaskFunction.LOGICAL_UNIT_RESET, LUN, 0)
        self.outputs.append(Output(self._names[nexus], "LUN RESET", bytes([0, ScsiStatus.GOOD, 0])))

    def _log_in_again(self, nexus: ITNexus) -> None:
        if nexus in self._logins:
            self._logins[nexus].dropped = True
        self._logins[nexus] = login = _Login()
        self.sessions.append(self._spawn(self._lose(nexus, login)))

    async def _lose(self, nexus: ITNexus, login: "_Login") -> None:
        await self.server.nexus_lost(nexus)
        if self._logins.get(nexus) is login:
            del self._logins[nexus]
        login.done.set()
        self.server.nexus_established(nexus)
        self.unit.unit_attentions.pending.pop(nexus, None)

    # ---------------------------------------------------------------------------------------------------- how it stands

    def image(self, *, with_pending: bool) -> DiskImage:
        """What a crash now would leave."""
        saving = self.pending_save[0] if with_pending and self.pending_save is not None else {}
        first, *others = (member.image((self.records | saving)[name]) for name, member in self.members.items())
        return replace(first, others=tuple(others), noticed=self.noticed)

    def digest(self) -> bytes:
        """See :class:`Fingerprint`."""
        self.sessions = [task for task in self.sessions if not task.done()]
        return Fingerprint({"TaskSet": _tasks_of}).digest(self.roots())

    def roots(self) -> tuple[Any, ...]:
        """All that decides what this array will do is found from here."""
        return (
            self.image(with_pending=False),
            self.pending_save,
            self.waiting,
            self.starting.done(),
            self.members,
            self.groups,
            self.link,
            self.losing if self.losing is not None and not self.losing.done() else None,
            self.meeting,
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
        image, volume = self.image(with_pending=False), self.members[PAIRS[0]].volume
        idle = not self.loop.tasks and not self.loop.ready
        sessions = self.unit.tasks.all()
        valid = not replica.record.is_owner_in_doubt
        # While a decision is made durable nobody writes: the gate is closed, and who waits there must look again.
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
            holder=self.unit.reservation.holder,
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
    """A session that replaces one whose commands have yet to end; ``dropped`` before that by the next one."""

    def __init__(self) -> None:
        self.done = asyncio.Event()
        self.dropped = False


def _told_epoch(frame: Frame) -> int:
    if frame.type is FrameType.PAIR_STATUS:
        return PairEpoch.decode(decode_parts(frame.payload, 3)[0].decode()).epoch
    answers = frame.type is FrameType.ANSWER and frame.flags == Answer.DONE
    return frame.epoch if answers or frame.type is FrameType.PROPOSE else 0


def _awaken(future: "Future[None]") -> None:
    if not future.done():
        future.set_result(None)


def _unit_state(unit: LogicalUnit) -> Any:
    commands, attentions = _tasks_of(unit.tasks), _attentions_of(unit.unit_attentions)
    return unit.reservation.holder, unit.aptpl.lock, commands, attentions, unit.range_lock


def _tasks_of(tasks: TaskSet) -> Any:
    """By position: the set's own keys are addresses."""
    place = {key: number for number, key in enumerate(tasks._tasks)}
    watchers = [(sorted(place[key] for key in waiting), notify) for waiting, notify in tasks._watchers]
    return list(tasks._tasks.values()), watchers


def _attentions_of(attentions: UnitAttentions) -> Any:
    return sorted((str(nexus), tuple(queue)) for nexus, queue in attentions.pending.items())


def _is_unit_attention(outcome: TaskOutcome) -> bool:
    if outcome.status != ScsiStatus.CHECK_CONDITION:
        return False
    return decode_sense(outcome.sense).sense_key == SenseKey.UNIT_ATTENTION
