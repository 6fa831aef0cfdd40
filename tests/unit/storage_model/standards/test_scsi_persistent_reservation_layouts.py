"""The layouts of persistent reservations, against parameter data that sg_persist 0.67 sends or decodes."""

import pytest

from storage_model.standards import scsi_persistent_reservation as pr
from storage_model.standards.scsi_persistent_reservation import BasicParameters, FullStatus, MoveParameters, TransportId

KEY = 0x0102030405060708
ACTION_KEY = 0x1112131415161718
GENERATION = 0x31323334

INITIATOR = TransportId("iqn.a:b", None)
INITIATOR_ID = bytes.fromhex("05 00 0014") + b"iqn.a:b" + bytes(13)
PORT = TransportId("iqn.2001-04.com.example:a", bytes.fromhex("0023d0000001"))
PORT_ID = bytes.fromhex("45 00 002c") + b"iqn.2001-04.com.example:a,i,0x0023d0000001\0\0"


@pytest.mark.parametrize(("transport_id", "data"), [(INITIATOR, INITIATOR_ID), (PORT, PORT_ID)], ids=["name", "port"])
def test_transport_id_is_what_sg_persist_sends(transport_id: TransportId, data: bytes) -> None:
    assert transport_id.encode() == data
    assert pr.decode_transport_ids(data, 0) == [transport_id]


@pytest.mark.parametrize(
    ("parameters", "from_byte_20"),
    [
        (BasicParameters(KEY, ACTION_KEY, aptpl=True), "01 000000"),
        (BasicParameters(KEY, ACTION_KEY, all_tg_pt=True), "04 000000"),
        (BasicParameters(KEY, ACTION_KEY, True, transport_ids=PORT_ID), "08 000000 00000030" + PORT_ID.hex()),
    ],
    ids=["APTPL", "ALL_TG_PT", "SPEC_I_PT"],
)
def test_basic_parameter_list_is_what_sg_persist_sends(parameters: BasicParameters, from_byte_20: str) -> None:
    """BASIC_PARAMETER_LIST: ``sg_persist --out --register``."""
    data = bytes.fromhex("0102030405060708 1112131415161718 00000000" + from_byte_20)
    assert parameters.encode() == data
    assert BasicParameters.decode(data) == parameters


@pytest.mark.parametrize(("flag", "byte_17"), [("unregister", "02"), ("aptpl", "01")])
def test_move_parameter_list_is_what_sg_persist_sends(flag: str, byte_17: str) -> None:
    """MOVE_PARAMETER_LIST: ``sg_persist --out --register-move``, with ``--param-unreg`` or ``--param-aptpl``."""
    data = bytes.fromhex(f"0102030405060708 1112131415161718 00 {byte_17} 2122 00000030") + PORT_ID
    parameters = MoveParameters(KEY, ACTION_KEY, 0x2122, PORT_ID, **{flag: True})
    assert parameters.encode() == data
    assert MoveParameters.decode(data) == parameters


def test_keys_are_where_sg_persist_reads_them() -> None:
    """_REPORT: ``sg_persist --read-keys``."""
    data = bytes.fromhex("31323334 00000010 0102030405060708 1112131415161718")
    assert pr.encode_keys(GENERATION, [KEY, ACTION_KEY]) == data


def test_reservation_is_where_sg_persist_reads_it() -> None:
    """_RESERVATION: ``sg_persist --read-reservation``."""
    data = bytes.fromhex("31323334 00000010 0102030405060708 00000000 00 05 0000")
    assert pr.encode_reservation(GENERATION, (KEY, 5)) == data


@pytest.mark.parametrize(
    ("status", "bytes_12_and_13"),
    [
        (FullStatus(KEY, INITIATOR, 0x2122, holder=True, type_code=5), "01 05"),
        (FullStatus(KEY, INITIATOR, 0x2122, all_target_ports=True), "02 00"),
    ],
    ids=["R_HOLDER", "ALL_TG_PT"],
)
def test_full_status_is_where_sg_persist_reads_it(status: FullStatus, bytes_12_and_13: str) -> None:
    """_FULL_STATUS: ``sg_persist --read-full-status``."""
    descriptor = f"0102030405060708 00000000 {bytes_12_and_13} 00000000 2122 00000018"
    assert pr.encode_full_status(GENERATION, [status]) == bytes.fromhex("31323334 00000030" + descriptor) + INITIATOR_ID


def test_capabilities_are_where_sg_persist_reads_them() -> None:
    """``sg_persist --report-capabilities`` shows CRH, SIP_C, ATP_C, TMV, ALLOW COMMANDS 4 and all six types."""
    assert pr.encode_capabilities(power_loss=True, activated=False) == bytes.fromhex("0008 1d c0 ea01 0000")
    assert pr.encode_capabilities(power_loss=False, activated=True) == bytes.fromhex("0008 1c c1 ea01 0000")


@pytest.mark.parametrize(
    ("flag", "byte_2"),
    [
        ("replace_lost_reservation", "80"),
        ("compatible_reservation_handling", "10"),
        ("specify_initiator_ports", "08"),
        ("all_target_ports", "04"),
        ("persist_through_power_loss", "01"),
    ],
)
def test_each_capability_is_where_sg_persist_reads_it(flag: str, byte_2: str) -> None:
    """_CAPABILITIES: the array always sets three of these bits, so its own data cannot show their order."""
    flags = pr._CAPABILITIES.parse(bytes.fromhex(f"0008 {byte_2} 00 0000 0000")).capable
    assert [name for name, value in flags.items() if value is True] == [flag]
