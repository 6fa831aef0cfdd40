"""The SCSICommand classes that pairvol adds to pyscsi: their CDBs, parameter lists and results, byte by byte."""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from pyscsi.pyscsi.scsi_cdb_read16 import Read16
from pyscsi.pyscsi.scsi_enum_command import sbc

from initiator_shim.pyscsi_commands import (
    PERSISTENT_RESERVE_IN,
    PERSISTENT_RESERVE_OUT,
    PairControlInCommand,
    PairControlOutCommand,
    PersistentReserveIn,
    PersistentReserveOut,
    Release6,
    Release10,
    Reserve6,
    Reserve10,
)
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut, encode_claim
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.standards.scsi_persistent_reservation import Capabilities, FullStatus, TransportId


@pytest.mark.parametrize(
    ("command", "cdb"),
    [
        (Reserve6, "160000000000"),
        (Release6, "170000000000"),
        (Reserve10, "56000000000000000000"),
        (Release10, "57000000000000000000"),
    ],
)
def test_reserve_and_release_have_the_standard_cdbs(command, cdb: str) -> None:
    made = command()
    assert made.cdb.hex() == cdb
    assert len(made.datain) == len(made.dataout) == 0


def test_persistent_reserve_in_reads_keys() -> None:
    command = PersistentReserveIn(service_action=PERSISTENT_RESERVE_IN.serviceaction.READ_KEYS, alloclen=256)
    assert command.cdb.hex() == "5e000000000000010000"
    command.datain[:24] = bytes.fromhex("00000007 00000010 00000000000000aa 00000000000000bb")
    command.unmarshall()
    assert command.result == {"pr_generation": 7, "reservation_keys": [0xAA, 0xBB]}


def test_persistent_reserve_in_reads_the_reservation() -> None:
    command = PersistentReserveIn(service_action=PERSISTENT_RESERVE_IN.serviceaction.READ_RESERVATION)
    assert command.cdb.hex() == "5e010000000000100000"
    command.datain[:24] = bytes.fromhex("00000001 00000010 00000000000000aa 00000000 00 05 0000")
    command.unmarshall()
    assert command.result == {"pr_generation": 1, "reservation_key": 0xAA, "scope": 0, "pr_type": 5}


def test_persistent_reserve_out_encodes_cdb_and_parameter_list() -> None:
    command = PersistentReserveOut(
        service_action=PERSISTENT_RESERVE_OUT.serviceaction.PREEMPT,
        pr_type=3,
        reservation_key=0x11,
        service_action_reservation_key=0x22,
        aptpl=1,
    )
    assert command.cdb.hex() == "5f040300000000001800"
    assert command.dataout.hex() == "00000000000000110000000000000022" + "00000000" + "01000000"


def test_persistent_reserve_out_registers_further_initiator_ports() -> None:
    other = ITNexus("iqn.2026-11.org.example:b", bytes.fromhex("800000000001"))
    command = PersistentReserveOut(service_action_reservation_key=0x22, all_tg_pt=1, spec_i_pt=[other])
    header = bytes.fromhex("0000000000000000 0000000000000022 00000000 0c 000000 00000030 45 00 002c")  # SPC-4 6.16.3
    assert command.dataout == header + b"iqn.2026-11.org.example:b,i,0x800000000001\0\0"
    assert command.cdb.hex() == "5f000000000000004c00"


@pytest.mark.parametrize("field", ["reservation_key", "pr_type", "scope", "aptpl", "service_action"])
def test_value_that_does_not_fit_raises_overflow_error_with_its_field(field: str) -> None:
    arguments: dict[str, Any] = {field: 1 << 64}
    with pytest.raises(OverflowError, match=f"^{field}="):
        PersistentReserveOut(**arguments)


def test_full_status_has_a_registrant_of_any_transport() -> None:
    command = PersistentReserveIn(service_action=PERSISTENT_RESERVE_IN.serviceaction.READ_FULL_STATUS)
    iscsi = (
        bytes.fromhex("00000000000000aa 00000000 01 05 00000000 0003 00000018 05 00 0014") + b"iqn.2026-11.org:abc\0"
    )
    sas_id = "060000005000c50000000001" + "00" * 12  # SPC-4 7.6.4.7
    sas = bytes.fromhex("00000000000000bb 00000000 02 00 00000000 0000 00000018" + sas_id)
    command.datain[:104] = bytes.fromhex("00000009 00000060") + iscsi + sas
    command.unmarshall()
    assert command.result["full_status"] == [
        FullStatus(0xAA, TransportId("iqn.2026-11.org:abc", None), 3, holder=True, type_code=5),
        FullStatus(0xBB, TransportId(sas_id, None), 0, all_target_ports=True),
    ]


def test_capabilities_are_decoded_bit_by_bit() -> None:
    def decode(data: str) -> Capabilities:
        return PersistentReserveIn.unmarshall_datain(bytes.fromhex(data), 2)["capabilities"]

    # SPC-4 tables 207 and 209
    assert decode("0008 14 81 22 01 0000") == Capabilities(True, False, True, False, True, frozenset({1, 5, 8}))
    assert decode("0008 09 00 ea 01 0000") == Capabilities(False, True, False, True, False, frozenset())
    assert decode("0008 18 80 c8 00 0000") == Capabilities(True, True, False, False, False, frozenset({3, 6, 7}))


def test_pair_control_in_encodes_its_cdb_and_decodes_the_status() -> None:
    command = PairControlInCommand(alloclen=512)
    assert command.cdb.hex() == "c0000000000000000000000002000000"
    status = PairStatus(
        role=PairRole.P_VOL, state=PairState.PAIR, fence=FenceLevel.DATA, flags=StatusFlag.QUORUM, copy_percent=100,
        epoch=3, ldev=1, peer_ldev=2, differing_bytes=0, size_bytes=512, serial="30095", peer_serial="30096",
        owner_serial="", owner=None, pair_name="p", group_name="g", volume_name="v",
    )  # fmt: skip
    data = status.encode()
    command.datain[: len(data)] = data
    command.unmarshall()
    assert command.result["role"] is PairRole.P_VOL and command.result["epoch"] == 3


def test_pair_control_out_encodes_cdb_and_claim() -> None:
    claim = ITNexus("iqn.2026-11.org.example:host", bytes.fromhex("800000000001"))
    command = PairControlOutCommand(
        service_action=PairOut.SWAP_RESYNC, options=PairOption.GOOD_S_VOL, expected_epoch=5, claim=claim
    )
    assert bytes(command.dataout) == encode_claim(claim)
    assert command.cdb.hex() == "c1030800000000050000" + f"{len(command.dataout):08x}" + "0000"


def build_interleaved(build: Callable[[], Any], other: Callable[[], Any]) -> Any:
    """Return ``build()``, and run ``other`` at each of its calls and returns, as another thread could."""
    previous = sys.getprofile()
    sys.setprofile(lambda *_: other())
    try:
        return build()
    finally:
        sys.setprofile(previous)


@pytest.mark.parametrize(
    "command",
    [
        Reserve6,
        Release6,
        Reserve10,
        Release10,
        PersistentReserveIn,
        PersistentReserveOut,
        PairControlInCommand,
        partial(PairControlOutCommand, PairOut.SPLIT),
    ],
)
def test_commands_that_are_built_at_the_same_time_keep_their_cdbs(command) -> None:
    read = partial(Read16, sbc.READ_16, 512, 7, 1)
    assert build_interleaved(command, read).cdb == command().cdb
    assert build_interleaved(read, command).cdb == read().cdb


def test_cdb_is_decoded_and_encoded_with_the_layout_of_its_own_class() -> None:
    command = PersistentReserveIn(service_action=1, alloclen=256)
    Read16(sbc.READ_16, 512, 7, 1)
    fields = command.unmarshall_cdb(command.cdb)
    assert fields == {"opcode": 0x5E, "service_action": 1, "alloc_len": 256}
    assert PersistentReserveIn.marshall_cdb(fields) == command.cdb


def test_pair_command_has_no_default_action_and_takes_it_first() -> None:
    assert PairControlOutCommand(PairOut(2)).cdb[:2] == bytes((0xC1, PairOut.RESYNC))
    with pytest.raises(TypeError):
        PairControlOutCommand()  # type: ignore[call-arg]
