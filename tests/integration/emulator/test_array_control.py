"""Power cuts, ports, unit attentions, resizing, CHAP and the request history of a test array."""

import copy
import random
import time
from pathlib import Path

import pytest

from pairvol.testing import (
    ArrayFactory,
    IscsiArray,
    LoginRefused,
    ReservationType,
    ScsiStatus,
    SessionError,
    SessionLost,
    UserError,
    start_array,
)
from target.emulator.faults import write_cache
from target.testing.harness.waiting import wait_until
from tests.support.fault_commands import make_blocks, read_letters

pytestmark = pytest.mark.sample("none")


def cycle_power(array: IscsiArray, seed: int | None = None) -> None:
    array.power_cut(seed)
    array.restart()


@pytest.mark.parametrize("volume", ["1M", "1M,file={}/disk", "1M,encrypted"])
def test_power_cut_discards_only_unflushed_writes(iscsi_array_factory, tmp_path: Path, volume: str) -> None:
    array = iscsi_array_factory(volume.format(tmp_path))
    disk = array.device()
    disk.write(0, b"a" * 2048)
    disk.synchronize_cache()
    disk.write(0, b"b" * 2048)
    disk.write(1, b"c" * 512, fua=True)
    disk.write(1, b"d" * 1024)
    array.power_cut()
    for use in (lambda: disk.send("READ(10)"), array.device):
        with pytest.raises(SessionLost):
            use()
    array.restart()
    assert read_letters(array.device(), 0, 4) == b"acaa"


def test_clean_restart_keeps_unflushed_writes(iscsi_array: IscsiArray) -> None:
    iscsi_array.device().write(0, b"x" * 512)
    iscsi_array.restart()
    cycle_power(iscsi_array)
    assert read_letters(iscsi_array.device()) == b"x"


def test_seed_selects_the_surviving_writes() -> None:
    def survivors(seed: int) -> bytes:
        with start_array() as array:
            disk = array.device()
            for lba in range(32):
                disk.write(lba, b"x" * 512)
            cycle_power(array, seed)
            return read_letters(array.device(), 0, 32)

    first = survivors(1)
    assert first == survivors(1) != survivors(2) and 8 < first.count(b"x") < 24


def test_seeds_keep_any_subset_of_the_writes_and_differ_between_luns(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["1M", "1M"])
    outcomes = []
    for seed in range(1, 25):
        for lun in 0, 1:
            with array.device(lun) as disk:
                disk.write(1, bytes([seed]) * 512)
                disk.write(0, bytes([seed]) * 512)
        cycle_power(array, seed)
        outcomes.append([tuple(each == seed for each in array.volume(lun).read(0, 2)[::512]) for lun in (0, 1)])
    assert len({one for one, _ in outcomes}) == 4 and any(one != other for one, other in outcomes)


def test_seeded_power_cut_leaves_a_version_no_older_than_the_durable_one(iscsi_array: IscsiArray) -> None:
    choices = random.Random(0)
    disk = iscsi_array.device()
    for seed in range(10):
        allowed = [{each} for each in read_letters(disk, 0, 16)]
        for letter in range(1 + seed * 20, 21 + seed * 20):
            lba = choices.randrange(12)
            blocks = choices.randint(1, 4)
            fua = choices.random() < 0.3
            disk.write(lba, bytes([letter]) * 512 * blocks, fua=fua)
            allowed[lba : lba + blocks] = [{letter} if fua else each | {letter} for each in allowed[lba : lba + blocks]]
        cycle_power(iscsi_array, seed)
        disk.reconnect()
        assert all(each in options for each, options in zip(read_letters(disk, 0, 16), allowed, strict=True))


def test_oldest_writes_become_durable_when_the_cache_is_full(iscsi_array: IscsiArray, monkeypatch) -> None:
    monkeypatch.setattr(write_cache, "CACHE_BYTES", 8192)
    disk = iscsi_array.device()
    for lba in range(4):
        disk.write(lba, b"x" * 512)
    cycle_power(iscsi_array)
    assert read_letters(iscsi_array.device(), 0, 4) == b"xx\0\0"


def test_write_cache_does_not_change_the_supported_commands(iscsi_array_factory: ArrayFactory) -> None:
    disks = [iscsi_array_factory("1M,encrypted", record=record).device() for record in (True, False)]
    with_cache, without = (each.send("REPORT SUPPORTED OPERATION CODES", read=4096).data for each in disks)
    assert with_cache == without != b""


def test_power_cut_clears_reservations_and_reports_a_power_on(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(host="a")
    disk.pr_register(1)
    disk.pr_reserve(1, ReservationType.WRITE_EXCLUSIVE)
    cycle_power(iscsi_array)
    other = iscsi_array.device(host="b", clear_unit_attention=False)
    assert other.send("TEST UNIT READY").sense == "6/29/00" and other.send("RESERVE(6)").is_good


async def test_power_cut_fault_ends_by_itself(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(record=False)
    disk = array.device()
    array.fault("power-cut=0.1", on="flush")
    disk.write(0, b"x" * 512)
    begun = time.monotonic()
    with pytest.raises(SessionLost):
        disk.synchronize_cache()

    def can_log_in() -> bool:
        try:
            disk.reconnect()
        except SessionError:
            return False
        return True

    await wait_until(can_log_in, what="the power to return")
    assert time.monotonic() - begun >= 0.1 and read_letters(disk) == b"\0"


def test_array_without_a_record_refuses_what_needs_one(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(record=False)
    for use in (array.power_cut, lambda: array.commands):
        with pytest.raises(UserError, match="omit record=False"):
            use()


def test_transitioning_port_rejects_io_and_is_reported(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    first = array.device(port=1)
    second = array.device(port=2)
    array.port(2).alua = "transitioning"
    senses = [each.send("READ(10)").sense for each in (first, first, second, second)]
    assert senses == ["6/2A/06", None, "6/2A/06", "2/04/0A"]
    groups = second.send("REPORT TARGET PORT GROUPS").data
    assert (groups[16] & 0xF, groups[17] & 0x80, array.port(2).alua) == (0xF, 0x80, "transitioning")
    with pytest.raises(UserError, match="one of active/optimized, active/non-optimized, standby"):
        array.port(2).alua = "active"


def test_port_that_is_down_stays_down_across_a_restart(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(ports=2)
    first = array.device(port=1)
    second = array.device(port=2)
    array.port(1).down()
    assert second.send("READ(10)").is_good
    with pytest.raises(SessionLost):
        first.send("READ(10)")
    array.restart()
    with pytest.raises(SessionLost):
        first.reconnect()
    array.port(1).up()
    first.reconnect()


def test_port_redirects_to_another_array(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory()
    other = iscsi_array_factory("1M,vendor=OTHER")
    array.port(1).redirect(other)
    assert array.device().inquiry().vendor == "OTHER"
    array.port(1).redirect(None)
    assert array.device().inquiry().vendor == "PAIRVOL"


def test_unit_attention_reaches_the_chosen_host_once(iscsi_array: IscsiArray) -> None:
    with pytest.raises(UserError, match="no host is logged in"):
        iscsi_array.unit_attention("2A/09")
    a = iscsi_array.device(host="a")
    b = iscsi_array.device(host="b")
    iscsi_array.unit_attention("F1/02", host="a")
    assert [each.send("READ(10)").sense for each in (b, a, a)] == [None, "6/F1/02", None]


def test_resize_grows_the_volume_and_notifies_hosts(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    last = (128 << 20) // 512 - 1
    iscsi_array.resize("128M")
    assert [disk.send("READ(10)", lba=last).sense for _ in range(2)] == ["6/2A/09", None]
    with pytest.raises(UserError, match="can only grow"):
        iscsi_array.resize("64M")


@pytest.mark.parametrize("chap", [("user", "secret123456"), ("user", "secret123456", "target", "other1234567")])
def test_device_authenticates_with_the_chap_secret_of_the_array(iscsi_array_factory: ArrayFactory, chap) -> None:
    array = iscsi_array_factory("64MiB", "read-only", chap=chap)
    assert array.device().send("WRITE(10)", write=b"x" * 512).sense == "7/27/00"
    with pytest.raises(LoginRefused, match="authentication failure"):
        array.device(chap=("user", "wrong1234567"))
    assert array.requests[-1].outcome == "AUTHENTICATION FAILURE"


def test_history_describes_each_command(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["1M", "1M"], ports=2)
    begun = time.time()
    disk = array.device(1, "a", port=2)
    assert [each.name for each in array.requests] == ["LOGIN"]
    disk.write(7, make_blocks(b"ab"))
    disk.send("85" + "00" * 15)
    disk.synchronize_cache()
    written, unknown, flush = array.commands
    assert (written.name, written.lba, written.blocks, written.status) == ("WRITE(10)", 7, 2, ScsiStatus.GOOD)
    assert (written.host, written.port, written.lun) == ("a", 2, 1) and begun <= written.time <= flush.time
    assert (unknown.name, unknown.sense, flush.name) == ("0x85", "5/20/00", "SYNCHRONIZE CACHE(10)")
    assert copy.deepcopy(unknown) == unknown
    array.clear_commands()
    assert array.requests == ()


@pytest.mark.parametrize(
    ("cdb", "options", "message"),
    [
        ("12 0", {}, "bytes, or hexadecimal"),
        ("28 00 00 00", {}, "operation code 28h needs 10"),
        ("", {}, "give 1 to 16"),
        ("TEST UNIT READY", {"read": 1, "write": b"x"}, "either read=BYTE_COUNT or write=BYTES"),
    ],
)
def test_invalid_command_is_rejected_before_it_is_sent(iscsi_array: IscsiArray, cdb, options, message) -> None:
    with pytest.raises(UserError, match=message):
        iscsi_array.device().send(cdb, **options)


def test_use_of_a_closed_array_is_explained() -> None:
    with start_array() as array:
        pass
    for use in (array.restart, array.device, lambda: array.commands):
        with pytest.raises(UserError, match="the iSCSI array is closed"):
            use()
