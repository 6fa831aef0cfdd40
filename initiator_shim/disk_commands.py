"""The methods with which a device sends a disk command and decodes its reply.

A method has the name of its command in lower case, without the CDB length. A service action of the persistent
reservation commands has the prefix ``pr_``, and a VPD page has the prefix ``vpd_``.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import replace
from enum import IntEnum
from typing import Any

from pyscsi.utils.converter import decode_bits

from initiator_shim.disk_replies import (
    BlockLimits,
    Capacity,
    InquiryData,
    LbaStatus,
    Provisioning,
    Reservation,
    decode_text,
)
from initiator_shim.initiator.session_errors import MalformedReply
from initiator_shim.pyscsi_commands import PersistentReserveIn, check_field, encode_fields
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import ReservationType
from storage_model.standards import scsi_target_port_groups as alua
from storage_model.standards.scsi_cdb import PrInAction
from storage_model.standards.scsi_log import LogPage, PageControl, decode_log_parameters
from storage_model.standards.scsi_mode import ALL_PAGES, NO_PAGE, ModeField
from storage_model.standards.scsi_pages import (
    Association,
    Designator,
    DesignatorType,
    VpdPage,
    decode_designators,
    decode_luns,
)
from storage_model.standards.scsi_persistent_reservation import Capabilities, FullStatus
from storage_model.standards.scsi_sense import Sense
from storage_model.volume import Buffer

_REPORT_LUNS_BYTES = 8 + 8 * 16384
_MODE_HEADER_BYTES = 8
_CHANGEABLE_VALUES = 1
_PAGE_CODE = 0x3F


class DiskCommands(ABC):
    """The typed methods of a device. Any thread may call them.

    They raise CheckCondition, ReservationConflict or ScsiStatusError unless the status is GOOD. They raise UserError if
    a value does not fit its field, and SessionError for a timeout, a lost connection or a malformed reply.
    """

    @property
    @abstractmethod
    def block_size(self) -> int:
        """The size of a logical block in bytes."""

    @abstractmethod
    def _run(self, name: str, **arguments: Any) -> bytes:
        """Execute a command, given by the arguments of ``build_command``, and return its data."""

    def _receive(self, name: str, length_field: slice, **arguments: Any) -> bytes:
        """Return the data of a command, whose ``length_field`` counts the bytes after it. It must have them all."""
        data = self._run(name, **arguments)
        length = length_field.stop + int.from_bytes(data[length_field])
        return _check_length(name, data, length)[:length]

    # Data

    def test_unit_ready(self) -> None:
        """Send TEST UNIT READY."""
        self._run("TEST UNIT READY")

    def read(self, lba: int, blocks: int = 1, *, fua: bool = False) -> bytes:
        """Return logical blocks. The command is READ(10) if the range fits that CDB, and otherwise READ(16)."""
        name = _choose_cdb("READ", lba, blocks)
        return _check_length(name, self._run(name, lba=lba, blocks=blocks, fua=fua), blocks * self.block_size)

    def write(self, lba: int, data: Buffer, *, fua: bool = False) -> None:
        """Write whole logical blocks. The command is WRITE(10) if the range fits that CDB, and otherwise WRITE(16)."""
        self._run(_choose_cdb("WRITE", lba, self._check_blocks("data", data)), lba=lba, write=bytes(data), fua=fua)

    def synchronize_cache(self, lba: int = 0, blocks: int = 0) -> None:
        """Flush a range of blocks from the write cache. With ``blocks=0``, it extends to the last block."""
        self._run(_choose_cdb("SYNCHRONIZE CACHE", lba, blocks), lba=lba, blocks=blocks)

    def compare_and_write(self, lba: int, expected: Buffer, new: Buffer, *, fua: bool = False) -> None:
        """Write the blocks ``new`` if the disk has ``expected`` there, as one atomic operation.

        After a miscompare, ``sense.information`` of the exception is the offset of the first byte that differs.
        """
        if self._check_blocks("expected", expected) != self._check_blocks("new", new):
            raise UserError(f"new has {len(new)} bytes, but must be as long as expected, which has {len(expected)}")
        self._run("COMPARE AND WRITE", lba=lba, write=bytes(expected) + bytes(new), fua=fua)

    def _check_blocks(self, argument: str, data: Buffer) -> int:
        """Return the number of blocks in ``data``, which must be whole ones."""
        if not isinstance(data, bytes | bytearray | memoryview):
            raise UserError(f"{argument} must be bytes, such as bytes(512), not {type(data).__name__}")
        if not data or len(data) % self.block_size:
            raise UserError(f"{argument} has {len(data)} bytes, but must be whole blocks of {self.block_size} bytes")
        return len(data) // self.block_size

    # Provisioning

    def write_same(self, lba: int, blocks: int, data: Buffer, *, unmap: bool = False) -> None:
        """Fill a range with the one block ``data``, by WRITE SAME(16). With ``unmap``, the disk may deallocate it."""
        if self._check_blocks("data", data) != 1:
            raise UserError(f"data has {len(data)} bytes, but must be one block of {self.block_size} bytes")
        self._run("WRITE SAME(16)", lba=lba, blocks=blocks, write=bytes(data), unmap=unmap)

    def unmap(self, lba: int, blocks: int) -> None:
        """Deallocate one range of blocks."""
        self._run("UNMAP", lba=lba, blocks=blocks)

    def get_lba_status(self, lba: int = 0) -> list[LbaStatus]:
        """Return the ranges from ``lba`` on. The disk chooses how many, but returns at least one."""
        ranges = LbaStatus.decode_list(self._run("GET LBA STATUS", lba=lba))
        if not ranges:
            raise MalformedReply("GET LBA STATUS: the reply has no descriptor")
        return ranges

    # Identity

    def inquiry(self) -> InquiryData:
        """Return the standard INQUIRY data."""
        return InquiryData.decode(_check_length("INQUIRY", self._run("INQUIRY", read=96), 36))

    def read_capacity(self) -> Capacity:
        """Return the result of READ CAPACITY(16)."""
        return Capacity.decode(_check_length("READ CAPACITY(16)", self._run("READ CAPACITY(16)", read=32), 12))

    def report_luns(self) -> list[int]:
        """Return the target's LUNs in ascending order."""
        data = self._run("REPORT LUNS", read=_REPORT_LUNS_BYTES)
        return decode_luns(_check_length("REPORT LUNS", data, 8 + int.from_bytes(data[:4])))

    def request_sense(self) -> Sense:
        """Return the current sense data, such as a pending unit attention."""
        try:
            return Sense(self._run("REQUEST SENSE", read=252))
        except ValueError as error:
            raise MalformedReply(f"REQUEST SENSE: {error}") from None

    def vpd_page(self, page: VpdPage | int) -> bytes:
        """Return any VPD page with its header."""
        data = self._receive("INQUIRY", slice(2, 4), page_code=page)
        _check_page("INQUIRY", data[1], page)
        return data

    def vpd_supported_pages(self) -> list[int]:
        """Return the codes of the disk's VPD pages, as members of :class:`VpdPage` if it has them."""
        return [_find_member(VpdPage, code) for code in self.vpd_page(VpdPage.SUPPORTED_PAGES)[4:]]

    def vpd_unit_serial_number(self) -> str:
        """Return the serial number without its padding."""
        return decode_text(self.vpd_page(VpdPage.UNIT_SERIAL_NUMBER)[4:])

    def vpd_device_identification(self) -> list[Designator]:
        """Return the designators of the logical unit, of the session's target port, and of the target."""
        return [
            replace(
                each,
                designator_type=_find_member(DesignatorType, each.designator_type),
                association=_find_member(Association, each.association),
            )
            for each in decode_designators(self.vpd_page(VpdPage.DEVICE_IDENTIFICATION))
        ]

    def vpd_block_limits(self) -> BlockLimits:
        """Return the limits of transfers, UNMAP and WRITE SAME."""
        return BlockLimits.decode(self.vpd_page(VpdPage.BLOCK_LIMITS))

    def vpd_logical_block_provisioning(self) -> Provisioning:
        """Return the commands with which the disk deallocates blocks."""
        return Provisioning.decode(_check_length("INQUIRY", self.vpd_page(VpdPage.LOGICAL_BLOCK_PROVISIONING), 8))

    # Mode and log pages

    def mode_sense(self, field: ModeField, *, changeable: bool = False) -> int:
        """Return the current value of a field, or with ``changeable`` the mask of the bits that may be changed."""
        _, offset, mask = _check_mode_field(field).value
        values: dict[str, int] = {}
        decode_bits(self._read_mode_page(field, changeable), {field.name: (mask, offset)}, values)
        return values[field.name]

    def mode_select(self, field: ModeField, value: int) -> None:
        """Change one field, with MODE SENSE(10) and MODE SELECT(10). The page is not saved."""
        page_code, offset, mask = _check_mode_field(field).value
        if page_code == NO_PAGE:
            raise UserError(f"{field.name} is read-only", fix="to protect a disk from writes, set ModeField.SWP")

        page = bytearray(self._read_mode_page(field, changeable=False))
        page[0] = page_code  # without the PS bit, which is reserved in MODE SELECT
        page[offset] &= ~mask
        encode_fields({field.name: (mask, offset)}, {field.name: value}, page)
        self._run("MODE SELECT(10)", write=bytes(_MODE_HEADER_BYTES) + page, pf=True)

    def _read_mode_page(self, field: ModeField, changeable: bool) -> bytes:
        """Return the page that has ``field``, or the header for a field of the header."""
        page_code, offset, _ = field.value
        control = _CHANGEABLE_VALUES if changeable else 0
        data = self._receive("MODE SENSE(10)", slice(0, 2), page_code=page_code or ALL_PAGES, pc=control, dbd=True)

        if page_code == NO_PAGE:
            return _check_length("MODE SENSE(10)", data, _MODE_HEADER_BYTES)

        block_descriptor_bytes = int.from_bytes(data[6:8])  # a disk may ignore DBD
        page = data[_MODE_HEADER_BYTES + block_descriptor_bytes :]
        _check_length(f"MODE SENSE(10) for {field.name}", page, offset + 1)
        _check_page("MODE SENSE(10)", page[0] & _PAGE_CODE, page_code)
        return page

    def log_supported_pages(self) -> list[int]:
        """Return the codes of the disk's log pages, as members of :class:`LogPage` if it has them."""
        return [_find_member(LogPage, code) for code in self._read_log_page(LogPage.SUPPORTED_PAGES)]

    def log_sense(self, page: LogPage | int) -> dict[int, int]:
        """Return the cumulative values of a log page by parameter code, each as an unsigned number."""
        if page == LogPage.SUPPORTED_PAGES:
            raise UserError("the list of log pages has no parameters", fix="use log_supported_pages()")
        parameters = decode_log_parameters(self._read_log_page(page))
        return {code: int.from_bytes(value) for code, value in parameters.items()}

    def _read_log_page(self, page: int) -> bytes:
        data = self._receive("LOG SENSE", slice(2, 4), page_code=page, pc=PageControl.CUMULATIVE)
        _check_page("LOG SENSE", data[0] & _PAGE_CODE, page)
        return data[4:]

    # ALUA

    def report_target_port_groups(self) -> list[alua.TargetPortGroup]:
        """Return each target port group with its state and its ports."""
        try:
            return alua.decode_target_port_groups(self._run("REPORT TARGET PORT GROUPS"))
        except ValueError as error:
            raise MalformedReply(str(error)) from None

    def set_target_port_groups(self, states: Mapping[int, alua.AccessState]) -> None:
        """Request a state for each of the given group numbers."""
        checked = {check_field("group", group, 16): check_field("state", state, 4) for group, state in states.items()}
        self._run("SET TARGET PORT GROUPS", write=alua.set_target_port_groups(checked))

    # Reservations

    def reserve(self) -> None:
        """Reserve the logical unit with RESERVE(6)."""
        self._run("RESERVE(6)")

    def release(self) -> None:
        """Release the logical unit with RELEASE(6)."""
        self._run("RELEASE(6)")

    def pr_register(self, key: int, *, old_key: int = 0, aptpl: bool = False, all_tg_pt: bool = False) -> None:
        """Register ``key``. A registrant changes its key by giving ``old_key``, and unregisters with ``key`` 0."""
        self._run_pr_out("REGISTER", old_key, key, aptpl=aptpl, all_tg_pt=all_tg_pt)

    def pr_register_and_ignore_existing_key(self, key: int, *, aptpl: bool = False, all_tg_pt: bool = False) -> None:
        """Register ``key`` whatever the current key is, or unregister with 0."""
        self._run_pr_out("REGISTER AND IGNORE EXISTING KEY", 0, key, aptpl=aptpl, all_tg_pt=all_tg_pt)

    def pr_register_and_move(
        self, key: int, to: ITNexus, new_key: int, *, unreg: bool = False, aptpl: bool = False
    ) -> None:
        """Register ``to``, another device's ``read_nexus()``, with ``new_key``, and move the reservation there.

        With ``unreg``, this device is unregistered.
        """
        self._run_pr_out("REGISTER AND MOVE", key, new_key, to=to, unreg=unreg, aptpl=aptpl)

    def pr_reserve(self, key: int, pr_type: ReservationType | str) -> None:
        """Create a persistent reservation. ``key`` is the one that this device has registered."""
        self._run_pr_out("RESERVE", key, pr_type=_find_reservation_type(pr_type))

    def pr_release(self, key: int, pr_type: ReservationType | str) -> None:
        """Release the persistent reservation. The registrations stay."""
        self._run_pr_out("RELEASE", key, pr_type=_find_reservation_type(pr_type))

    def pr_clear(self, key: int) -> None:
        """Remove the persistent reservation and all registrations."""
        self._run_pr_out("CLEAR", key)

    def pr_preempt(self, key: int, victim_key: int, pr_type: ReservationType | str) -> None:
        """Remove the registrations of ``victim_key``. If that key holds the reservation, take it with ``pr_type``."""
        self._run_pr_out("PREEMPT", key, victim_key, pr_type=_find_reservation_type(pr_type))

    def pr_preempt_and_abort(self, key: int, victim_key: int, pr_type: ReservationType | str) -> None:
        """Preempt like :meth:`pr_preempt`, and abort the victim's commands."""
        self._run_pr_out("PREEMPT AND ABORT", key, victim_key, pr_type=_find_reservation_type(pr_type))

    def _run_pr_out(self, action: str, key: int, action_key: int = 0, **fields: Any) -> None:
        keys = {"reservation_key": key, "service_action_reservation_key": action_key}
        self._run(f"PERSISTENT RESERVE OUT/{action}", **keys, **fields)

    def pr_read_keys(self) -> list[int]:
        """Return the key of each registered I_T nexus."""
        return list(self._run_pr_in(PrInAction.READ_KEYS)["reservation_keys"])

    def pr_read_generation(self) -> int:
        """Return the PRGENERATION of READ KEYS, which counts the changes of registrations."""
        return int(self._run_pr_in(PrInAction.READ_KEYS)["pr_generation"])

    def pr_read_reservation(self) -> Reservation | None:
        """Return the persistent reservation, or None if there is none."""
        fields = self._run_pr_in(PrInAction.READ_RESERVATION)
        if "reservation_key" not in fields:
            return None
        if fields["pr_type"] not in list(ReservationType):
            raise MalformedReply(f"READ RESERVATION: the type {fields['pr_type']} is not defined")
        return Reservation(fields["reservation_key"], ReservationType(fields["pr_type"]))

    def pr_read_full_status(self) -> list[FullStatus]:
        """Return each registration with its key, its initiator port, and whether it holds the reservation."""
        return list(self._run_pr_in(PrInAction.READ_FULL_STATUS)["full_status"])

    def pr_report_capabilities(self) -> Capabilities:
        """Return the supported reservation types and options."""
        data = self._run("PERSISTENT RESERVE IN/REPORT CAPABILITIES")
        fields = PersistentReserveIn.unmarshall_datain(data, PrInAction.REPORT_CAPABILITIES)
        capabilities: Capabilities | None = fields.get("capabilities")
        if capabilities is None:
            raise MalformedReply(f"REPORT CAPABILITIES: the reply [{data.hex(' ')}] must have 8 bytes")
        return capabilities

    def _run_pr_in(self, action: PrInAction) -> dict[str, Any]:
        data = self._receive(f"PERSISTENT RESERVE IN/{action.name.replace('_', ' ')}", slice(4, 8))
        return PersistentReserveIn.unmarshall_datain(data, action)


def _choose_cdb(family: str, lba: int, blocks: int) -> str:
    """Return the name of the 10-byte command if the range fits it, as Linux chooses, or else of the 16-byte one."""
    is_short = check_field("lba", lba, 64) < 1 << 32 and check_field("blocks", blocks, 32) < 1 << 16
    return f"{family}({10 if is_short else 16})"


def _check_length(name: str, data: bytes, length: int) -> bytes:
    """Return ``data`` if it has at least ``length`` bytes. pyscsi would decode the missing ones as zeros."""
    if len(data) < length:
        raise MalformedReply(f"{name}: the reply has only {len(data)} of {length} bytes")
    return data


def _find_member(names: type[IntEnum], value: int) -> int:
    """Return the member that has ``value``, or else the plain number."""
    return next((member for member in names if member == value), value)


def _check_page(name: str, returned: int, requested: int) -> None:
    if returned != requested:
        raise MalformedReply(f"{name}: the reply has the page {returned:02X}h, and not {requested:02X}h")


def _check_mode_field(field: ModeField) -> ModeField:
    if not isinstance(field, ModeField):
        raise UserError(f"field {field!r} must be a member of ModeField: {', '.join(ModeField.__members__)}")
    return field


def _find_reservation_type(value: ReservationType | str) -> ReservationType | str:
    """Return the type that a text names, and any other value as it is. Raises UserError for an unknown name."""
    return next((each for each in ReservationType if isinstance(value, str) and each == value), value)
