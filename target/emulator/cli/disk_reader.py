"""The commands with which ``pairvol capture`` reads a disk's description. None changes or reads its medium. [C]"""

from initiator_shim.initiator.command_executor import CommandExecutor, execute_with_ua_retry, parse_sense
from storage_model.errors import UserError
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_pages import PERIPHERAL_DISK, VpdPage, vpd_page
from storage_model.standards.scsi_sense import Sense, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.commands.supported import list_command
from target.scsi.commands.table import COMMAND_ROWS

_TIMEOUT_SECONDS = 30.0
_FIRST_LENGTH = 252
"""The first allocation length. Old disks evaluate only its low byte."""
_MAX_LENGTH = 0xFFFC
_MIN_INQUIRY_BYTES = 36
"""Linux uses this many bytes even if ADDITIONAL LENGTH announces fewer, as it does on some USB disks."""
_CURRENT_PAGES = "3f"
_CHANGEABLE_PAGES = "7f"


class DiskReader:
    """The reader of the disk that the user has named ``where``. ``notes`` collects the gaps in the result."""

    def __init__(self, executor: CommandExecutor, lun: int, where: str) -> None:
        self._executor = executor
        self._lun = lun
        self._where = where
        self._rejected: set[str] = set()  # names from the command table
        self.notes: list[str] = []

    async def read_replies(self) -> dict[str, bytes]:
        """Return the replies by their key in a device profile. Raises UserError or SessionError."""
        inquiry = await self._read("12 00 00 {:04x} 00", slice(4, 5), _MIN_INQUIRY_BYTES, _MIN_INQUIRY_BYTES)
        if inquiry[:1] != bytes((PERIPHERAL_DISK,)):
            raise UserError(f"{self._where} is not a disk", fix="give the LUN or the device of a disk")
        return {
            "inquiry": inquiry,
            "capacity": await self._read_capacity(),
            "vpd": await self._read_vpd(),
            "mode": await self._read_mode(_CURRENT_PAGES),
            "changeable": await self._read_mode(_CHANGEABLE_PAGES),
            "commands": await self._read("a3 0c 00 00 0000 {:08x} 0000", slice(0, 4), 8192) or self._assume_commands(),
        }

    async def _read_capacity(self) -> bytes:
        if data := await self._send("9e 10 0000000000000000 {:08x} 0000", 32):
            return data.ljust(32, b"\0")
        self._rejected.add("READ_CAPACITY_16")
        if data := await self._send("25 00 00000000 0000 00 00", 8):
            return data
        raise UserError(f"{self._where} rejects READ CAPACITY", fix="give the LUN or the device of a disk")

    async def _read_vpd(self) -> bytes:
        async def read_page(code: int) -> bytes:
            page = await self._read(f"12 01 {code:02x} {{:04x}} 00", slice(2, 4))
            return page if page[1:2] == bytes((code,)) else b""

        listing = await read_page(VpdPage.SUPPORTED_PAGES) or vpd_page(VpdPage.SUPPORTED_PAGES, b"")
        return listing + b"".join([await read_page(code) for code in sorted(set(listing[4:])) if code])

    async def _read_mode(self, pages: str) -> bytes:
        """Return all mode pages, with their subpages if the disk has any."""
        for subpages in ("ff", "00"):
            if data := await self._read(f"5a 00 {pages} {subpages} 000000 {{:04x}} 00", slice(0, 2), 4096):
                return data
        if pages == _CURRENT_PAGES:
            self._rejected |= {"MODE_SENSE_10", "MODE_SELECT_10"}

        # Fall back to MODE SENSE(6). Its length counts the bytes that have arrived, and at least the header.
        data = (await self._send(f"1a 00 {pages} 00 {{:02x}} 00", 255)).ljust(4, b"\0")
        body = bytes(1) + data[2 : max(data[0] + 1, 4)]
        return bytes((len(body),)) + body

    def _assume_commands(self) -> bytes:
        self.notes.append("The disk does not list its commands. Delete those that it lacks from the list in the file.")
        self._rejected.add("REPORT_SUPPORTED_OPERATION_CODES")
        rows = (row for row in COMMAND_ROWS if row.operation_code < OperationCode.PAIR_CONTROL_IN)
        return bytes(4) + b"".join(list_command(row).encode() for row in rows if row.name not in self._rejected)

    async def _read(self, cdb: str, length_field: slice, first_length: int = _FIRST_LENGTH, kept: int = 0) -> bytes:
        """Like :meth:`_send`, for a reply whose ``length_field`` counts the bytes after that field.

        The first ``kept`` bytes are returned even if that field excludes them.
        """
        data = await self._send(cdb, first_length)
        length = min(length_field.stop + int.from_bytes(data[length_field]), _MAX_LENGTH)
        if length > first_length:
            data = await self._send(cdb, length)
        return data and data[: max(length, kept)].ljust(length, b"\0")

    async def _send(self, cdb: str, length: int) -> bytes:
        """Send the hexadecimal ``cdb``, formatted with the allocation ``length``. Return b"" for ILLEGAL REQUEST."""
        encoded = bytes.fromhex(cdb.format(length))
        outcome = await execute_with_ua_retry(self._executor, self._lun, encoded, b"", length, _TIMEOUT_SECONDS)
        sense = parse_sense(outcome)
        if outcome.status == ScsiStatus.GOOD or (sense and sense.sense_key == SenseKey.RECOVERED_ERROR):
            return bytes(outcome.data_in)
        if sense and sense.sense_key == SenseKey.ILLEGAL_REQUEST:
            return b""
        cause = Sense(outcome.sense).description if sense else f"status {outcome.status:02X}h"
        raise UserError(
            f"{self._where}: {OperationCode(encoded[0]).name.replace('_', ' ')} failed with {cause}",
            fix="retry when the disk is ready, and no other host has reserved it",
        )
