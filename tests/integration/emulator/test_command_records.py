"""The history and the trace of commands that end in the iSCSI layer, or without a status."""

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from pairvol.testing import (
    ActiveActivePairFactory,
    ArrayFactory,
    DataOutPdu,
    Device,
    IscsiArray,
    Pdu,
    ScsiCommandPdu,
    SessionLost,
)
from storage_model.standards.iscsi_stream import encode_pdu

pytestmark = pytest.mark.sample("none")

DATA = bytes(4096)
SOLICITED = {"InitialR2T": True, "ImmediateData": False}


def on(kind: type[Pdu], rewrite: Callable[[Any], Any]) -> Callable[[Pdu], Any]:
    return lambda pdu: rewrite(pdu) if isinstance(pdu, kind) else pdu


def change(kind: type[Pdu], **fields: Any) -> Callable[[Pdu], Any]:
    return on(kind, lambda pdu: replace(pdu, **fields))


def damage(pdu: Pdu) -> bytes:
    return b"".join(encode_pdu(pdu, True, True))[:-4] + b"crc!"


def write(disk: Device) -> Any:
    """Submit a write, and wait until the array has seen all that the device sends for it."""
    command = disk.submit("WRITE(10)", lba=8, write=DATA)
    disk.ping()
    disk.ping()
    return command


def list_results(array: IscsiArray) -> list[str]:
    return [f"{each.outcome}; {each.cause}" for each in array.commands if (each.name, each.lba) == ("WRITE(10)", 8)]


@pytest.mark.parametrize(
    ("rewrite", "result"),
    [
        (change(DataOutPdu, data_sn=5), "protocol service CRC error (B/47/05); DataSN is 5 instead of 0"),
        (on(DataOutPdu, damage), "(B/47/05); the data digest of a Data-Out does not match"),
        (change(DataOutPdu, buffer_offset=4), "incorrect amount of data (B/0C/0D); Buffer Offset is 4 instead of 0"),
        (change(DataOutPdu, data=bytes(512)), "(B/0C/0D); a burst ends at byte 512 instead of 4096"),
        (change(ScsiCommandPdu, data=DATA), "unexpected unsolicited data (B/0C/0C); the command has immediate data"),
        (change(ScsiCommandPdu, expected_data_transfer_length=1 << 30), "(5/24/00); the expected length is"),
        (change(ScsiCommandPdu, write=False), "(5/0E/03); no data was transferred, because the W bit is 0"),
        (change(ScsiCommandPdu, write=False, data=DATA), "INVALID PDU FIELD; Reject: SCSI Command with a reserved"),
        (on(ScsiCommandPdu, lambda pdu: damage(replace(pdu, data=DATA))), "DATA DIGEST ERROR; Reject: data digest"),
        (change(ScsiCommandPdu, cmd_sn=1000), "ended without status; ignored, because CmdSN 1000 is a duplicate or"),
        (change(ScsiCommandPdu, cmd_sn=3), "in progress; waiting for an earlier CmdSN"),
        (on(DataOutPdu, lambda pdu: []), "in progress; waiting for its Data-Out"),
    ],
)
def test_mistake_of_the_initiator_is_the_cause(iscsi_array_factory: ArrayFactory, rewrite: Any, result: str) -> None:
    array = iscsi_array_factory(login=SOLICITED)
    write(array.device(digests=True, rewrite=rewrite))
    (recorded,) = list_results(array)
    assert result in recorded


@pytest.mark.parametrize(
    ("digests", "spoil", "cause"),
    [
        (True, lambda sent: sent[:48] + b"crc!" + sent[52:], "its header has ended the connection: header digest"),
        (False, lambda sent: sent[:5] + b"\xff" + sent[6:], "its header has ended the connection: data segment of"),
        (False, lambda sent: sent + b"\xff" * 2048, "a later header has ended the connection: data segment of"),
    ],
)
def test_command_that_is_lost_with_the_framing_is_recorded(
    iscsi_array: IscsiArray, digests: bool, spoil: Callable[[bytes], bytes], cause: str
) -> None:
    rewrite = on(ScsiCommandPdu, lambda pdu: spoil(b"".join(encode_pdu(pdu, digests, digests))))
    with pytest.raises(SessionLost):
        iscsi_array.device(digests=digests, rewrite=rewrite).write(8, DATA)
    (recorded,) = list_results(iscsi_array)
    assert recorded.startswith(f"ended without status; ignored, because {cause}")


def test_repeated_command_has_a_record_of_its_own(iscsi_array: IscsiArray) -> None:
    held = iscsi_array.hold(on="write")
    command = write(iscsi_array.device(rewrite=on(ScsiCommandPdu, lambda pdu: [pdu, pdu])))
    held.remove()
    assert command.result()
    first, second = list_results(iscsi_array)
    assert first == "GOOD; " and second.startswith("ended without status; ignored")


@pytest.mark.parametrize(
    ("end", "result"),
    [
        (lambda array, disk, command: command.cancel(), "aborted while waiting for its Data-Out"),
        (lambda array, disk, command: disk.reset(), "aborted while waiting for its Data-Out"),
        (lambda array, disk, command: disk.close(), "the connection ended while the command was waiting for its Data"),
        (lambda array, disk, command: array.power_cut(), "its Data-Out: simulated power cut"),
    ],
)
def test_write_without_its_data_ends_without_status(iscsi_array_factory: ArrayFactory, end: Any, result: str) -> None:
    array = iscsi_array_factory(login=SOLICITED)
    disk = array.device(rewrite=on(DataOutPdu, lambda pdu: []))
    end(array, disk, write(disk))
    (recorded,) = list_results(array)
    assert recorded.startswith("ended without status; ") and result in recorded


def test_abort_ends_a_command_behind_a_gap(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(rewrite=on(ScsiCommandPdu, lambda pdu: pdu if pdu.write else []))
    disk.submit("TEST UNIT READY")
    assert write(disk).cancel()
    assert list_results(iscsi_array) == ["ended without status; aborted while waiting for an earlier CmdSN"]


def test_unmap_gets_its_range_with_its_data(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(login=SOLICITED)
    array.device().unmap(8, 16)
    assert [(each.lba, each.blocks, each.cause) for each in array.commands] == [(8, 16, "")]


def test_trace_has_the_cause(
    active_active_pair_factory: ActiveActivePairFactory, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "pairvol.trace")
    write(active_active_pair_factory(trace="cdb").a.device(rewrite=change(ScsiCommandPdu, cmd_sn=1000)))
    (line,) = (each for each in caplog.messages if "WRITE(10)" in each)
    assert "ended without status in " in line and "CmdSN 1000" in line
