"""PERSISTENT RESERVE IN: READ KEYS, READ RESERVATION, READ FULL STATUS, REPORT CAPABILITIES (SPC-4 6.15)."""

from dataclasses import replace

import pytest

from storage_model.standards.scsi_persistent_reservation import FullStatus, TransportId
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B
from tests.conformance.scsi.persistent_reserve import (
    AR,
    EA,
    KEY_A,
    KEY_B,
    NEXUS_A_OTHER_ISID,
    REGISTER,
    TYPES,
    WE,
)
from tests.conformance.scsi.target_ports import PORT_2_A, with_two_ports
from tests.support.scsi_codecs import decode_full_status

pytestmark = pytest.mark.sample("one case")

READ_KEYS, READ_RESERVATION, REPORT_CAPABILITIES, READ_FULL_STATUS = range(4)


@pytest.mark.parametrize("action", [READ_KEYS, READ_RESERVATION, READ_FULL_STATUS])
async def test_lists_are_empty_without_registrations(pr, action):
    assert await pr.read(action) == bytes(8)


async def test_read_keys_reports_duplicate_keys(pr):
    """SPC-4 6.15.2: duplicate keys are reported as often as they are registered."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.out(REGISTER, NEXUS_A_OTHER_ISID, KEY_A)
    assert sorted(await pr.keys()) == [KEY_A, KEY_A, KEY_B]


@pytest.mark.parametrize("action", [READ_KEYS, READ_RESERVATION, READ_FULL_STATUS])
@pytest.mark.parametrize("allocation", [0, 1, 7, 8, 12, 16, 23, 24, 30])
async def test_additional_length_is_independent_of_the_allocation_length(pr, action, allocation):
    """SPC-4 4.2.5.6, 6.15.2."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(WE)
    whole = await pr.read(action)
    assert int.from_bytes(whole[4:8], "big") == len(whole) - 8 > 0
    assert await pr.read(action, allocation=allocation) == whole[:allocation]


@pytest.mark.parametrize("kind", TYPES)
async def test_read_reservation_returns_key_scope_and_type(pr, kind):
    """SPC-4 6.15.3.2. The key is 0 for the All Registrants types (5.13.10)."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(kind)
    key = 0 if kind in AR else KEY_A
    descriptor = key.to_bytes(8, "big") + bytes(5) + bytes((kind,)) + bytes(2)
    assert await pr.read(READ_RESERVATION) == b"\0\0\0\x02" + b"\0\0\0\x10" + descriptor


@pytest.mark.parametrize("kind", TYPES)
async def test_full_status_identifies_the_holders(pr, kind):
    """SPC-4 table 211."""
    await pr.register(NEXUS_A, NEXUS_B)
    await pr.reserve(kind)
    found = decode_full_status(await pr.read(READ_FULL_STATUS))
    for nexus, key in ((NEXUS_A, KEY_A), (NEXUS_B, KEY_B)):
        holds = nexus == NEXUS_A or kind in AR
        identity = TransportId(nexus.initiator_name, nexus.isid)
        assert FullStatus(key, identity, 1, holds, kind if holds else 0) in found
    assert len(found) == 2


async def test_full_status_has_the_specified_byte_layout(pr):
    """SPC-4 tables 210, 211 and 506; the TransportID is padded to a multiple of four."""
    await pr.register(NEXUS_A)
    await pr.reserve(EA)
    name = b"iqn.2026-11.org.example:a,i,0x800000000001"
    assert await pr.read(READ_FULL_STATUS) == (
        bytes.fromhex("00000001 00000048")
        + bytes.fromhex("000000000000000a 00000000 01 03 00000000 0001 00000030")
        + bytes.fromhex("45 00 002c")
        + name
        + bytes(44 - len(name))
    )


async def test_full_status_merges_target_ports_only_if_their_status_is_equal(pr):
    """SPC-4 6.15.5."""
    with_two_ports(pr.bench)
    assert await pr.out(REGISTER, NEXUS_A, KEY_A, every_port=True) == 0
    (one,) = decode_full_status(await pr.read(READ_FULL_STATUS))
    assert one.all_target_ports and not one.holder
    await pr.reserve(WE)  # only port 1 holds the reservation, so the two descriptors now differ
    two = decode_full_status(await pr.read(READ_FULL_STATUS))
    assert [(status.relative_target_port, status.holder, status.all_target_ports) for status in two] == [
        (1, True, False),
        (2, False, False),
    ]


async def test_full_status_lists_ports_separately_after_one_key_changes(pr):
    with_two_ports(pr.bench)
    await pr.out(REGISTER, NEXUS_A, KEY_A, every_port=True)
    await pr.out(REGISTER, PORT_2_A, KEY_B)
    two = decode_full_status(await pr.read(READ_FULL_STATUS))
    assert [(status.key, status.all_target_ports) for status in two] == [(KEY_A, False), (KEY_B, False)]


async def test_target_port_added_later_is_not_registered(pr):
    """ALL_TG_PT covers only the ports that existed at registration."""
    await pr.out(REGISTER, NEXUS_A, KEY_A, every_port=True)
    assert decode_full_status(await pr.read(READ_FULL_STATUS))[0].all_target_ports
    with_two_ports(pr.bench)
    (one,) = decode_full_status(await pr.read(READ_FULL_STATUS))
    assert (one.all_target_ports, one.relative_target_port) == (False, 1)


async def test_report_capabilities_lists_the_supported_features(pr):
    """SPC-4 table 207: CRH, SIP_C, ATP_C, TMV, ALLOW COMMANDS 100b and all six types. PTPL_C is 0 without a store."""
    assert (await pr.read(REPORT_CAPABILITIES)).hex(" ") == "00 08 1c c0 ea 01 00 00"


async def test_registration_applies_to_one_target_port(pr):
    """SPC-4 5.13.1: the same initiator port forms a different nexus with each target port."""
    with_two_ports(pr.bench)
    await pr.register(NEXUS_A)
    assert replace(NEXUS_A, target_port=2) == PORT_2_A
    (one,) = decode_full_status(await pr.read(READ_FULL_STATUS))
    assert one.relative_target_port == 1
    assert (await pr.bench.run("5f 01 01", nexus=PORT_2_A)).status != 0
