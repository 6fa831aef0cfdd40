"""A cookbook of typical tests of a disk. target/docs/cdb-tests.md describes the API.

The tests that use the fixture ``connect`` also run on another target (see ``conftest.py``), so each restores the
settings that it changes. The others control pairvol's array.
"""

import asyncio
from collections.abc import Callable

import pytest

from pairvol.testing import (
    TOTAL_UNCORRECTED_ERRORS,
    AccessState,
    ArrayFactory,
    ArrayPair,
    ArrayPairFactory,
    CheckCondition,
    DesignatorType,
    Device,
    IscsiArray,
    LogPage,
    ModeField,
    ReservationConflict,
    ReservationType,
    ScsiStatus,
    SenseKey,
    VpdPage,
)

type Connect = Callable[[str], Device]

KEY1 = 111
KEY2 = 222
OLD = b"o" * 512
NEW = b"n" * 512


# Any disk


def test_reservation_moves_to_another_host(connect: Connect) -> None:
    node1 = connect("node1")
    node2 = connect("node2")
    node1.pr_register(KEY1)
    node1.pr_reserve(KEY1, ReservationType.WRITE_EXCLUSIVE)

    node1.pr_register_and_move(KEY1, node2.read_nexus(), KEY2, unreg=True)

    (status,) = node2.pr_read_full_status()
    assert (status.key, status.holder, status.transport_id.initiator_name) == (KEY2, True, node2.initiator_name)
    with pytest.raises(ReservationConflict):
        node1.write(0, NEW)


def test_unmapped_blocks_are_deallocated(connect: Connect) -> None:
    disk = connect("node1")
    disk.write_same(0, 2048, OLD)
    assert disk.get_lba_status(0)[0].is_mapped

    disk.unmap(0, 2048)

    assert not disk.get_lba_status(0)[0].is_mapped
    assert disk.read(0) == bytes(disk.block_size)


def test_compare_and_write_succeeds_only_once(connect: Connect) -> None:
    disk = connect("node1")
    disk.write(0, OLD)
    disk.compare_and_write(0, OLD, NEW)

    with pytest.raises(CheckCondition) as failure:
        disk.compare_and_write(0, OLD, OLD)

    assert failure.value.sense == "miscompare during verify operation"
    assert disk.read(0) == NEW


def test_other_host_learns_that_the_write_cache_is_off(connect: Connect) -> None:
    disk = connect("node1")
    other = connect("node2")

    disk.mode_select(ModeField.WCE, False)

    assert other.send("TEST UNIT READY").sense == "mode parameters changed"
    assert not other.mode_sense(ModeField.WCE)
    disk.mode_select(ModeField.WCE, True)


def test_vpd_pages_identify_the_disk_and_its_limits(connect: Connect) -> None:
    disk = connect("node1")
    assert VpdPage.BLOCK_LIMITS in disk.vpd_supported_pages()
    assert DesignatorType.NAA in [each.designator_type for each in disk.vpd_device_identification()]
    assert disk.vpd_block_limits().maximum_write_same_length > 0


def test_reset_releases_a_reservation(connect: Connect) -> None:
    owner = connect("node1")
    other = connect("node2")
    owner.reserve()
    assert other.send("RESERVE(6)").status is ScsiStatus.RESERVATION_CONFLICT

    other.reset()

    for host in owner, other:
        assert host.send("TEST UNIT READY").sense == SenseKey.UNIT_ATTENTION
    other.reserve()
    other.release()


# One array


def test_host_puts_a_port_on_standby(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    path1 = array.device(port=1)

    path1.set_target_port_groups({2: AccessState.STANDBY})

    states = {each.group: each.state for each in path1.report_target_port_groups()}
    assert states == {1: AccessState.ACTIVE_OPTIMIZED, 2: AccessState.STANDBY}
    assert array.device(port=2).send("READ(10)").sense == "NOT READY, standby"


def test_log_page_counts_a_read_error(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    with iscsi_array.fail(on="read"), pytest.raises(CheckCondition):
        disk.read(0)
    assert disk.log_sense(LogPage.READ_ERROR_COUNTERS)[TOTAL_UNCORRECTED_ERRORS] == 1


def test_new_lun_is_announced_and_listed(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.add_volume("8M", lun=5)
    assert disk.send("TEST UNIT READY").sense == "reported LUNs data has changed"
    assert disk.report_luns() == [0, 5]


# Two sites with a quorum disk


@pytest.mark.asyncio
async def test_race_has_one_winner(array_pair: ArrayPair) -> None:
    hosts = [array_pair.a.host(), array_pair.b.host()]
    replies = await asyncio.gather(*(host.send_async("RESERVE(6)") for host in hosts))
    winners = [host.initiator_name for host, reply in zip(hosts, replies, strict=True) if reply.is_good]
    assert winners == [array_pair.owner]


def test_data_survives_the_owners_site(array_pair_factory: ArrayPairFactory) -> None:
    pair = array_pair_factory(witness=True)
    owner = pair.a.host()
    owner.reserve()
    owner.write(0, NEW)

    pair.a.kill()

    heir = pair.wait_for_failover().host()
    heir.reserve()
    assert heir.read(0) == NEW


@pytest.mark.xfail(raises=ReservationConflict, strict=True, reason="an example; --runxfail shows its report")
def test_both_hosts_reserve_the_quorum_disk(array_pair: ArrayPair) -> None:
    array_pair.a.host().reserve()
    array_pair.b.host().reserve()
