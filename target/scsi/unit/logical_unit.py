"""One logical unit: its volume, its identity and the state that commands leave behind (SAM-5 4.7.4)."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from storage_model.fault import Fault
from storage_model.nexus import ITNexus
from storage_model.pair.request import PairRequest
from storage_model.protocol.forward_frames import ForwardedCommand, ForwardedOutcome
from storage_model.protocol.pair_status import PairStatus
from storage_model.protocol.unit_frames import UnitChange
from storage_model.reservations.request import PrOutRequest
from storage_model.reservations.unit import Reservation
from storage_model.standards.scsi_mode import CACHING_WCE, CONTROL_D_SENSE, CONTROL_SWP, MODE_PAGES, ModePage
from storage_model.standards.scsi_pages import Designator, unit_designators
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import CallbackVolume, DirectVolume, MirroredVolume, VectoredVolume, Volume
from target.scsi.unit.aptpl import Aptpl, ReservationStore
from target.scsi.unit.background_operation import (
    BackgroundOperation,
    NullOperationStore,
    OperationStore,
    ThrottleFunction,
    no_throttle,
)
from target.scsi.unit.block_range_lock import BlockRangeLock
from target.scsi.unit.copy_operations import CopyOperations
from target.scsi.unit.diagnostic_buffers import DiagnosticBuffers
from target.scsi.unit.error_counters import ErrorCounters
from target.scsi.unit.fault_injection import CallLater, FaultInjector
from target.scsi.unit.io_statistics import IoStatistics
from target.scsi.unit.reservation_check import ConflictLog
from target.scsi.unit.task import ScsiTask
from target.scsi.unit.task_set import TaskSet
from target.scsi.unit.unit_attention import UnitAttentions

MAXIMUM_TRANSFER_BYTES: Final = 32 << 20
"""Data of one command; what the block limits page tells, and what bounds the memory a command may ask for."""
MAXIMUM_COMPARE_AND_WRITE_BLOCKS = 255
MAXIMUM_ATOMIC_WRITE_BYTES = 1 << 20
"""One WRITE ATOMIC has at most so much: it is written twice, and kept in memory until then."""
MAXIMUM_UNMAP_BYTES = 512 << 20
MAXIMUM_UNMAP_DESCRIPTORS = 256
MAXIMUM_WRITE_SAME_BYTES = 128 << 20
"""What a WRITE SAME of other data than zeros writes in well under a second."""


class UnitCoordinator(Protocol):
    """What a logical unit asks when another array shows it, too."""

    @property
    def replicates_reserve(self) -> bool:
        """True where RESERVE and RELEASE go to :meth:`persistent_reserve_out`, too: hosts at both arrays write."""
        ...

    @property
    def epoch(self) -> int:
        """Moves whenever another array may have written the volume."""
        ...

    def access_status(self, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
        """GOOD, or the status to end with; raises ``CheckCondition``. Asked before a command touches the medium."""
        ...

    async def check_ready(self) -> None:
        """Raises ``CheckCondition`` where a READ may fail because of the other array."""
        ...

    async def persistent_reserve_out(self, order: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """Carry it out at both arrays; False for RESERVATION CONFLICT. Raises ``CheckCondition``, ``PairRefused``."""
        ...

    def is_releasing_reserve(self) -> bool:
        """True if the session is over through which the unit was reserved by RESERVE: then it is about to be free."""
        ...

    async def wait_reserve_released(self) -> None:
        """Returns when it is, or that takes too long."""
        ...

    async def wait_reservations_settled(self) -> None:
        """Until no change is under way; raises ``PairRefused`` while it is unknown whether one was made."""
        ...

    async def replicate_unit_change(self, change: UnitChange) -> None:
        """Make the same change at the other array, in bounded time: it has been made here.

        Raises ``CheckCondition`` where it must not count without that.
        """
        ...


class GatewayCoordinator(UnitCoordinator, Protocol):
    """What a volume adds to its logical unit that several arrays reach, and one serves at a time."""

    @property
    def role(self) -> str:
        """What this array is to it, in a word for operators."""
        ...

    def check_membership(self) -> None:
        """Raises ``CheckCondition`` where the others may have changed the reservations without this array."""
        ...

    def group_states(self) -> dict[int, AccessState]:
        """The target port groups of all those arrays, by number."""
        ...

    async def activate(self, group: int) -> None:
        """Have the array of that group serve it. Raises ``CheckCondition``."""
        ...


class PairCoordinator(UnitCoordinator, Protocol):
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
    def allows_all_access(self) -> bool:
        """True while :meth:`refuse` answers GOOD to everybody."""
        ...

    def must_forward(self, *, writes: bool) -> bool:
        """True where the other array has to carry out what reads or writes the medium."""
        ...

    @property
    def peer_heartbeat(self) -> int | None:
        """The newest one heard of the other array (``target/link/heartbeat.py``); None: it sends none."""
        ...

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """Have it do that; None: ask anew. ``beat``: see ``ScsiTask``. Raises ``CheckCondition``, ``VolumeError``."""
        ...

    @property
    def is_change_pending(self) -> bool:
        """True while the pair is about to change: a volume without one may have one in a moment."""
        ...

    def access_states(self, near: bool | None) -> tuple[AccessState, AccessState | None]:
        """The best states in which this array's ports and the other's lead a host to the volume.

        ``near``: it is at this array's site, or at the other one; None: nobody has said. As a state None: the other
        array has no half, or cannot be heard, and its ports may be in any state.
        """
        ...

    async def on_release(self, nexus: ITNexus) -> None:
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
        pair: PairCoordinator | None = None,
        *,
        write_protected: bool = False,
        removable: bool = False,
        thin: bool = True,
        physical_block_length: int | None = None,
        reservation_store: ReservationStore | None = None,
    ) -> None:
        self.lun = lun
        self.direct_volume: DirectVolume | None
        """The volume, when commands may ask it to work without waiting."""
        self.batch_volume: VectoredVolume | None
        """The volume, when transports may carry out runs of commands themselves."""
        self.mirrored_volume: MirroredVolume | None
        """The volume, when commands may ask it to wait for nothing but a copy."""
        self.remote_volume: CallbackVolume | None
        """The volume, when commands may ask it to wait for nothing but its server."""
        self.faults: FaultInjector | None = None
        """Those that its commands meet, for who tests initiators."""
        self.io_stats: IoStatistics | None = None
        """None until somebody asks: counting costs a little."""
        self.volume = volume
        self.identity = identity
        self.pair = pair
        self.gateway: GatewayCoordinator | None = None
        self.is_removable = removable
        self.is_thin = thin
        self.reservation = Reservation()
        self.aptpl = Aptpl(self.reservation, reservation_store)
        self.conflict_log = ConflictLog(self.reservation)
        self.unit_attentions = UnitAttentions()
        self.tasks = TaskSet()
        self.range_lock = BlockRangeLock()
        self.copies = CopyOperations()
        self.error_counters = ErrorCounters()
        self.diagnostic_buffers = DiagnosticBuffers()
        self.removal_preventers: set[ITNexus] = set()
        self.omits_lun_in_cdb: set[ITNexus] = set()
        """Nexuses whose latest TEST UNIT READY had no SCSI-2 LUN field. Bits 7:5 of their CDB byte 1 are never a LUN.

        A SCSI-2 initiator puts the LUN into every CDB, and in TEST UNIT READY those bits can mean nothing else. In READ
        and WRITE they are also RDPROTECT and WRPROTECT, which must be rejected even if the value equals the LUN.
        """
        self.stale_nexuses: dict[ITNexus, bool | None] = {}
        """Nexuses that take it for the unit that had its LUN before: to them it does not exist until they look.

        True: the INQUIRYs since their last other command are a rescan, which is no look; None: there were none.
        """
        self._is_started = self._is_loaded = True
        self._operation: BackgroundOperation | None = None
        self.is_accessible = True
        """False while it is stopped, its medium is out, or an operation has it: all that the data path looks at."""
        self.operation_store: OperationStore = NullOperationStore()
        self.throttle: ThrottleFunction = no_throttle
        self._is_read_only = write_protected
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
        self._base_volume = volume
        if self.faults is not None:
            volume = self.faults.wrap(volume)
        self._volume = volume
        self.direct_volume = volume if isinstance(volume, DirectVolume) else None
        self.remote_volume = volume if isinstance(volume, CallbackVolume) else None
        self.batch_volume = volume if isinstance(volume, VectoredVolume) else None
        self.mirrored_volume = volume if isinstance(volume, MirroredVolume) else None

    def end_task(self, task: ScsiTask) -> None:
        """One of its tasks has ended."""
        self.tasks.remove(task)
        if self.io_stats is not None:
            self.io_stats.end(task)

    def set_faults(self, faults: Iterable[Fault], call_later: CallLater) -> None:
        """These hold from the next command on, instead of any others; with none it is as fast as ever again."""
        found = FaultInjector(faults, call_later, none_left=lambda: self._set_injector(None))
        self._set_injector(found if found.active else None)

    def _set_injector(self, faults: FaultInjector | None) -> None:
        self.faults = faults
        self.volume = self._base_volume

    def reset_mode_pages(self) -> None:
        """Back to the defaults: nothing is saved (SPC-4 7.5.1)."""
        self.mode_pages = {layout.page: bytearray(layout.default) for layout in MODE_PAGES}
        self.apply_mode_pages()

    def apply_mode_pages(self) -> None:
        """Take over what the pages say, so that the data path reads plain attributes."""
        caching, control = self.mode_pages[ModePage.CACHING], self.mode_pages[ModePage.CONTROL]
        self.is_write_through = not caching[CACHING_WCE[0]] & CACHING_WCE[1]
        self.uses_descriptor_sense = bool(control[CONTROL_D_SENSE[0]] & CONTROL_D_SENSE[1])
        self.is_software_write_protected = bool(control[CONTROL_SWP[0]] & CONTROL_SWP[1])
        self.is_write_protected = self._is_read_only or self.is_software_write_protected

    @property
    def coordinator(self) -> UnitCoordinator | None:
        """Its pair or its gateway; it never has both."""
        return self.pair or self.gateway

    @property
    def pair_epoch(self) -> int:
        """What was read in one epoch must not be taken for the volume's in another: both halves may have been the
        P-VOL meanwhile."""
        return 0 if (shared := self.coordinator) is None else shared.epoch

    @property
    def write_protect_code(self) -> AscAscq:
        """The additional sense code of a refused write (SBC-3 4.12)."""
        if self._is_read_only:
            return AscAscq.WRITE_PROTECTED
        return AscAscq.LOGICAL_UNIT_SOFTWARE_WRITE_PROTECTED

    @property
    def is_started(self) -> bool:
        return self._is_started

    @is_started.setter
    def is_started(self, value: bool) -> None:
        self._is_started = value
        self._update_accessible()

    @property
    def is_loaded(self) -> bool:
        return self._is_loaded

    @is_loaded.setter
    def is_loaded(self, value: bool) -> None:
        self._is_loaded = value
        self._update_accessible()

    @property
    def operation(self) -> BackgroundOperation | None:
        """The SANITIZE or FORMAT UNIT that is under way, or that has failed."""
        return self._operation

    @operation.setter
    def operation(self, value: BackgroundOperation | None) -> None:
        self._operation = value
        self._update_accessible()

    def _update_accessible(self) -> None:
        self.is_accessible = self._is_started and self._is_loaded and self._operation is None

    def on_capacity_changed(self) -> None:
        """The volume has grown: every nexus hears so (SBC-3 4.7)."""
        self.block_count = self.volume.size_bytes // self.block_length
        self.unit_attentions.establish(AscAscq.CAPACITY_DATA_HAS_CHANGED)

    def on_access_state_changed(self) -> None:
        """The ports lead to it in another state: every nexus hears so (SPC-4 5.15.2.6)."""
        self.unit_attentions.establish(AscAscq.ASYMMETRIC_ACCESS_STATE_CHANGED)

    def reset(self, condition: AscAscq) -> None:
        """What every kind of reset does to the unit once its tasks have ended (SAM-5 6.3.3)."""
        self.reservation.clear()
        self.removal_preventers.clear()
        self.copies.clear_finished()
        self.is_started = True
        self.reset_mode_pages()
        self.unit_attentions.establish(condition)
