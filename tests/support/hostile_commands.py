"""For each row of the command table, the commands with which a host could best keep another from its data."""

from collections.abc import Iterator

from storage_model.standards.scsi_cdb import OperationCode, PrOutAction
from storage_model.standards.scsi_mode import CONTROL_SWP, MODE_PAGES, ModePage
from storage_model.standards.scsi_persistent_reservation import BasicParameters, MoveParameters, TransportId
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.command_row import CommandRow, DataDirection
from tests.support.cdbs import pr_out_cdb

OWN_KEY = 0xBAD
WRITERS_KEY = 0x600D
RESERVATION_TYPES = (1, 3, 5, 6, 7, 8)
_BLOCK = b"\x88" * 512
_WRITE_PROTECTED_PAGE = bytearray(next(each.default for each in MODE_PAGES if each.page == ModePage.CONTROL))
_WRITE_PROTECTED_PAGE[CONTROL_SWP[0]] |= CONTROL_SWP[1]

type Command = tuple[bytes, bytes]
"""A CDB and its Data-Out."""

_BY_NAME: dict[str, list[tuple[str, bytes]]] = {
    "WRITE_6": [("0a 000000 01 00", _BLOCK)],
    "WRITE_ATOMIC_16": [("9c 00 0000000000000000 0000 0001 00 00", _BLOCK)],
    "COMPARE_AND_WRITE": [("89 00 0000000000000000 000000 01 00 00", b"w" * 512 + _BLOCK)],
    "UNMAP": [("42 00 00000000 00 0018 00", bytes.fromhex("0016 0010 00000000 0000000000000000 00000800 00000000"))],
    "FORMAT_UNIT": [("04 00 000000 00", b"")],
    "OVERWRITE": [("48 01 0000000000 0005 00", bytes.fromhex("01 00 0001 21"))],
    "START_STOP_UNIT": [(f"1b 00 0000 {flags} 00", b"") for flags in ("00", "04", "02", "01", "03", "30")],
    "PREVENT_ALLOW_MEDIUM_REMOVAL": [("1e 00 0000 01 00", b""), ("1e 00 0000 00 00", b"")],
    "MODE_SELECT_6": [("15 10 0000 10 00", bytes(4) + _WRITE_PROTECTED_PAGE)],
    "MODE_SELECT_10": [("55 10 0000000000 0014 00", bytes(8) + _WRITE_PROTECTED_PAGE)],
    "SET_TARGET_PORT_GROUPS": [
        ("a4 0a 00000000 00000008 00 00", bytes.fromhex(f"00000000 02 00 {group:04x}")) for group in (1, 2)
    ],
    "EXTENDED_COPY_LID1": [  # from block 1 to block 0 of the addressed LU
        (
            "83 00 0000000000000000 0000002c 00 00",
            bytes.fromhex("00 18 0000 00000000 0000001c 00000000  02 00 0018 ffff ffff 0000 0001")
            + (1).to_bytes(8)
            + bytes(8),
        )
    ],
}
_TRANSFER_LENGTH_END = {10: 8, 12: 9, 16: 13}


def pr_out(action: PrOutAction, key: int = 0, action_key: int = 0, kind: int = 0, **flags) -> Command:
    data = BasicParameters(key, action_key, **flags).encode()
    return pr_out_cdb(action, kind, len(data)), data


def register(key: int) -> Command:
    return pr_out(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, 0, key)


def list_attempts(writer_name: str) -> Iterator[tuple[CommandRow, list[Command]]]:
    """Yield each row of the table once or more, with a sequence of commands that ends with the row's own."""
    for row in COMMAND_ROWS:
        if row.operation_code == OperationCode.PERSISTENT_RESERVE_OUT:
            yield from ((row, each) for each in _list_reservation_attempts(PrOutAction[row.name], writer_name))
        elif row.name in _BY_NAME:
            yield from ((row, [(bytes.fromhex(cdb), data)]) for cdb, data in _BY_NAME[row.name])
        else:
            yield row, [_build_plain(row)]


def _build_plain(row: CommandRow) -> Command:
    """Return the row's command for block 0, or without parameters."""
    cdb = bytearray(row.length)
    cdb[:2] = row.operation_code, row.service_action or 0
    if not (row.writes and row.direction is DataDirection.OUT):
        return bytes(cdb), b""
    cdb[_TRANSFER_LENGTH_END[row.length]] = 1
    return bytes(cdb), _BLOCK


def _list_reservation_attempts(action: PrOutAction, writer_name: str) -> Iterator[list[Command]]:
    writer = TransportId(writer_name, None).encode()
    if action is PrOutAction.REGISTER:
        yield [pr_out(action, 0, OWN_KEY)]
        yield [register(0), pr_out(action, 0, OWN_KEY, spec_i_pt=True, transport_ids=writer)]
    elif action is PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY:
        yield [register(OWN_KEY)]
    elif action is PrOutAction.REGISTER_AND_MOVE:
        data = MoveParameters(OWN_KEY, OWN_KEY, 1, writer).encode()
        yield [register(OWN_KEY), (pr_out_cdb(action, 0, len(data)), data)]
    elif action is PrOutAction.CLEAR:
        yield [register(OWN_KEY), pr_out(action, OWN_KEY)]
    else:
        victims = (0,) if action in (PrOutAction.RESERVE, PrOutAction.RELEASE) else (WRITERS_KEY, 0)
        for kind in RESERVATION_TYPES:
            yield from ([register(OWN_KEY), pr_out(action, OWN_KEY, victim, kind)] for victim in victims)
