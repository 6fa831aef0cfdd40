"""One logical unit: its volume, its identity and the state that commands leave behind (SAM-5 4.7.4)."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from storage_model.fault import Fault
from storage_model.nexus import ITNexus
from storage_model.pair_request import PairRequest
from storage_model.protocol.forward_frames import ForwardedCommand, ForwardedOutcome
from storage_model.protocol.pair_status import PairStatus
from storage_model.protocol.unit_frames import UnitChange
from storage_model.reservation import Reservation
from storage_model.reservation_order import ReservationOrder
from storage_model.standards.scsi_mode import CACHING_WCE, CONTROL_D_SENSE, CONTROL_SWP, MODE_PAGES, ModePage
from storage_model.standards.scsi_pages import Designator, unit_designators
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import DirectVolume, DistantVolume, MirroredVolume, RunVolume, Volume
from target.scsi.background_operation import BackgroundOperation, NoNotes, OperationNotes, Pace, unpaced
from target.scsi.block_range_lock import BlockRangeLock
from target.scsi.copy_operations import CopyOperations
from target.scsi.diagnostic_buffers import DiagnosticBuffers
from target.scsi.error_counters import ErrorCounters
from target.scsi.faults import CallLater, Faults
from target.scsi.reservation_gate import ConflictLog
from target.scsi.reservation_journal import ReservationJournal, ReservationStore
from target.scsi.task import ScsiTask
from target.scsi.task_manager import TaskSet
from target.scsi.traffic import Traffic
from target.scsi.unit_attention import UnitAttentions

MAXIMUM_TRANSFER_BYTES: Final = 32 << 20
"""Data of one command; what the block limits page tells, and what bounds the memory a command may ask for."""
MAXIMUM_COMPARE_AND_WRITE_BLOCKS = 255
MAXIMUM_ATOMIC_WRITE_BYTES = 1 << 20
"""One WRITE ATOMIC has at most so much: it is written twice, and kept in memory until then."""
MAXIMUM_UNMAP_BYTES = 512 << 20
MAXIMUM_UNMAP_DESCRIPTORS = 256
MAXIMUM_WRITE_SAME_BYTES = 128 << 20
"""What a WRITE SAME of other data than zeros writes in well under a second."""


class SharedPort(Protocol):
    """What a logical unit asks when another array shows it, too."""

    @property
    def shares_reserve(self) -> bool:
        """True where RESERVE and RELEASE go to :meth:`persistent_reserve_out`, too: hosts at both arrays write."""
        ...

    @property
    def epoch(self) -> int:
        """Moves whenever another array may have written the volume."""
        ...

    def refuse(self, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
        """GOOD, or the status to end with; raises ``CheckCondition``. Asked before a command touches the medium."""
        ...

    async def check_ready(self) -> None:
        """Raises ``CheckCondition`` where a READ may fail because of the other array."""
        ...

    async def persistent_reserve_out(self, order: ReservationOrder, aborted: Callable[[], bool]) -> bool:
        """Carry it out at both arrays; False for RESERVATION CONFLICT. Raises ``CheckCondition``, ``PairRefused``."""
        ...

    def frees_reserve(self) -> bool:
        """True if the session is over through which the unit was reserved by RESERVE: then it is about to be free."""
        ...

    async def reserve_freed(self) -> None:
        """Returns when it is, or that takes too long."""
        ...

    async def reservations_settled(self) -> None:
        """Until no change is under way; raises ``PairRefused`` while it is unknown whether one was made."""
        ...

    async def change_unit(self, change: UnitChange) -> None:
        """Make the same change at the other array, in bounded time: it has been made here.

        Raises ``CheckCondition`` where it must not count without that.
        """
        ...


class GatewayPort(SharedPort, Protocol):
    """What a volume adds to its logical unit that several arrays reach, and one serves at a time."""

    @property
    def role(self) -> str:
        """What this array is to it, in a word for operators."""
        ...

    def check_in_touch(self) -> None:
        """Raises ``CheckCondition`` where the others may have changed the reservations without this array."""
        ...

    def group_states(self) -> dict[int, AccessState]:
        """The target port groups of all those arrays, by number."""
        ...

    async def activate(self, group: int) -> None:
        """Have the array of that group serve it. Raises ``CheckCondition``."""
        ...


class PairPort(SharedPort, Protocol):
    """What a volume that belongs to a pair adds to its logical unit."""

    @property
    def serial(self) -> str:
        """The serial number of this array."""
        ...

    @property
    def group_name(self) -> str:
        """The consistency group that the pair belongs to."""
        ...

    @property
    def refuses_nobody(self) -> bool:
        """True while :meth:`refuse` answers GOOD to everybody."""
        ...

    def forwards(self, *, writes: bool) -> bool:
        """True where the other array has to carry out what reads or writes the medium."""
        ...

    @property
    def beat(self) -> int | None:
        """The newest one heard of the other array (``target/link/beats.py``); None: it sends none."""
        ...

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """Have it do that; None: ask anew. ``beat``: see ``ScsiTask``. Raises ``CheckCondition``, ``VolumeError``."""
        ...

    @property
    def about_to_change(self) -> bool:
        """True while the pair is about to change: a volume without one may have one in a moment."""
        ...

    def access_states(self, near: bool | None) -> tuple[AccessState, AccessState | None]:
        """The best states in which this array's ports and the other's lead a host to the volume.

        ``near``: it is at this array's site, or at the other one; None: nobody has said. As a state None: the other
        array has no half, or cannot be heard, and its ports may be in any state.
        """
        ...

    async def released(self, nexus: ITNexus) -> None:
        """A RELEASE by ``nexus`` ends with GOOD; whether that nexus owns anything is the pair's knowledge."""
        ...

    def status(self) -> PairStatus:
        """What REPORT PAIR STATUS answers."""
        ...

    async def request(self, request: PairRequest) -> int:
        """Carry out a pair-control command, to the epoch it led to; raises ``PairRefused``."""
        ...

    async def withdraw(self, nexus: ITNexus) -> None:
        """The claim of ``nexus`` lost at its host: it must not own the pair."""
        ...

    def verify(self) -> object:
        """Begin to compare both copies; raises ``PairRefused``."""
        ...

    def set_copy_rate(self, bytes_per_second: int) -> None:
        """How fast copies and comparisons go that this array drives; 0: no limit."""
        ...


@dataclass(frozen=True, slots=True)
class UnitIdentity:
    """What INQUIRY tells of a unit. Two halves of a pair have equal identities, so that a host sees one volume.

    ``serial`` is printable ASCII; ``designators`` those of the logical unit (see ``scsi_pages.unit_designators``); when
    empty they are derived from vendor, product and serial. Longer texts are cut to their INQUIRY fields.
    """

    serial: str
    vendor: str = "PAIRVOL"
    product: str = "VIRTUAL DISK"
    revision: str = "0001"
    designators: tuple[Designator, ...] = ()

    def unit_designators(self) -> tuple[Designator, ...]:
        return self.designators or unit_designators(f"{self.product} {self.serial}", self.vendor)


class LogicalUnit:
    """State is reached by attribute: handlers are its methods in all but place, one file per command set.

    ``identity`` and ``pair`` may be replaced while the unit serves (a pair is created, deleted); ``volume`` too, by a
    filter over the same blocks.
    """

    def __init__(
        self,
        lun: int,
        volume: Volume,
        identity: UnitIdentity,
        pair: PairPort | None = None,
        *,
        write_protected: bool = False,
        removable: bool = False,
        thin: bool = True,
        physical_block_length: int | None = None,
        reservation_store: ReservationStore | None = None,
    ) -> None:
        self.lun = lun
        self.direct: DirectVolume | None
        """The volume, when commands may ask it to work without waiting."""
        self.runs: RunVolume | None
        """The volume, when transports may carry out runs of commands themselves."""
        self.mirrored: MirroredVolume | None
        """The volume, when commands may ask it to wait for nothing but a copy."""
        self.distant: DistantVolume | None
        """The volume, when commands may ask it to wait for nothing but its server."""
        self.faults: Faults | None = None
        """Those that its commands meet, for who tests initiators."""
        self.traffic: Traffic | None = None
        """None until somebody asks: counting costs a little."""
        self.volume = volume
        self.identity = identity
        self.pair = pair
        self.gateway: GatewayPort | None = None
        self.removable = removable
        self.thin = thin
        self.reservation = Reservation()
        self.reservation_journal = ReservationJournal(self.reservation, reservation_store)
        self.conflict_log = ConflictLog(self.reservation)
        self.unit_attentions = UnitAttentions()
        self.tasks = TaskSet()
        self.write_ranges = BlockRangeLock()
        self.copies = CopyOperations()
        self.error_counters = ErrorCounters()
        self.diagnostic_buffers = DiagnosticBuffers()
        self.prevents_removal: set[ITNexus] = set()
        self.omits_lun_in_cdb: set[ITNexus] = set()
        """Nexuses whose latest TEST UNIT READY had no SCSI-2 LUN field. Bits 7:5 of their CDB byte 1 are never a LUN.

        A SCSI-2 initiator puts the LUN into every CDB, and in TEST UNIT READY those bits can mean nothing else. In READ
        and WRITE they are also RDPROTECT and WRPROTECT, which must be rejected even if the value equals the LUN.
        """
        self.mistaken_by: dict[ITNexus, bool | None] = {}
        """Nexuses that take it for the unit that had its LUN before: to them it does not exist until they look.

        True: the INQUIRYs since their last other command are a rescan, which is no look; None: there were none.
        """
        self._started = self._loaded = True
        self._operation: BackgroundOperation | None = None
        self.accessible = True
        """False while it is stopped, its medium is out, or an operation has it: all that the data path looks at."""
        self.operation_notes: OperationNotes = NoNotes()
        self.pace: Pace = unpaced
        self._write_protected = write_protected
        self.block_length = volume.block_length
        self.physical_block_length = physical_block_length or volume.block_length
        self.block_count = volume.size_bytes // volume.block_length
        self.mode_pages: dict[int, bytearray] = {}
        self.reset_mode_pages()

    @property
    def volume(self) -> Volume:
        return self._volume

    @volume.setter
    def volume(self, volume: Volume) -> None:
        self._below_faults = volume
        if self.faults is not None:
            volume = self.faults.over(volume)
        self._volume = volume
        self.direct = volume if isinstance(volume, DirectVolume) else None
        self.distant = volume if isinstance(volume, DistantVolume) else None
        self.runs = volume if isinstance(volume, RunVolume) else None
        self.mirrored = volume if isinstance(volume, MirroredVolume) else None

    def leave(self, task: ScsiTask) -> None:
        """One of its tasks has ended."""
        self.tasks.leave(task)
        if self.traffic is not None:
            self.traffic.end(task)

    def set_faults(self, faults: Iterable[Fault], call_later: CallLater) -> None:
        """These hold from the next command on, instead of any others; with none it is as fast as ever again."""
        found = Faults(faults, call_later, none_left=lambda: self._put_in_the_way(None))
        self._put_in_the_way(found if found.left else None)

    def _put_in_the_way(self, faults: Faults | None) -> None:
        self.faults = faults
        self.volume = self._below_faults

    def reset_mode_pages(self) -> None:
        """Back to the defaults: nothing is saved (SPC-4 7.5.1)."""
        self.mode_pages = {layout.page: bytearray(layout.default) for layout in MODE_PAGES}
        self.mode_pages_changed()

    def mode_pages_changed(self) -> None:
        """Take over what the pages say, so that the data path reads plain attributes."""
        caching, control = self.mode_pages[ModePage.CACHING], self.mode_pages[ModePage.CONTROL]
        self.write_through = not caching[CACHING_WCE[0]] & CACHING_WCE[1]
        self.descriptor_sense = bool(control[CONTROL_D_SENSE[0]] & CONTROL_D_SENSE[1])
        self.software_write_protected = bool(control[CONTROL_SWP[0]] & CONTROL_SWP[1])
        self.write_protected = self._write_protected or self.software_write_protected

    @property
    def shared(self) -> SharedPort | None:
        """Its pair or its gateway; it never has both."""
        return self.pair or self.gateway

    @property
    def pair_epoch(self) -> int:
        """What was read in one epoch must not be taken for the volume's in another: both halves may have been the
        P-VOL meanwhile."""
        return 0 if (shared := self.shared) is None else shared.epoch

    @property
    def write_protection(self) -> AscAscq:
        """The additional sense code of a refused write (SBC-3 4.12)."""
        if self._write_protected:
            return AscAscq.WRITE_PROTECTED
        return AscAscq.LOGICAL_UNIT_SOFTWARE_WRITE_PROTECTED

    @property
    def started(self) -> bool:
        return self._started

    @started.setter
    def started(self, value: bool) -> None:
        self._started = value
        self._access_changed()

    @property
    def loaded(self) -> bool:
        return self._loaded

    @loaded.setter
    def loaded(self, value: bool) -> None:
        self._loaded = value
        self._access_changed()

    @property
    def operation(self) -> BackgroundOperation | None:
        """The SANITIZE or FORMAT UNIT that is under way, or that has failed."""
        return self._operation

    @operation.setter
    def operation(self, value: BackgroundOperation | None) -> None:
        self._operation = value
        self._access_changed()

    def _access_changed(self) -> None:
        self.accessible = self._started and self._loaded and self._operation is None

    def capacity_changed(self) -> None:
        """The volume has grown: every nexus hears so (SBC-3 4.7)."""
        self.block_count = self.volume.size_bytes // self.block_length
        self.unit_attentions.establish(AscAscq.CAPACITY_DATA_HAS_CHANGED)

    def access_state_changed(self) -> None:
        """The ports lead to it in another state: every nexus hears so (SPC-4 5.15.2.6)."""
        self.unit_attentions.establish(AscAscq.ASYMMETRIC_ACCESS_STATE_CHANGED)

    def reset(self, condition: AscAscq) -> None:
        """What every kind of reset does to the unit once its tasks have ended (SAM-5 6.3.3)."""
        self.reservation.clear()
        self.prevents_removal.clear()
        self.copies.drop()
        self.started = True
        self.reset_mode_pages()
        self.unit_attentions.establish(condition)
