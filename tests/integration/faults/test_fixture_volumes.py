"""Direct access to the volumes of the fixtures, and volumes that a test adds."""

import pytest

from pairvol.testing import ActiveActivePair, ArrayFactory, IscsiArray, UserError
from tests.support.fault_commands import read, write

BLOCK = b"d" * 512


@pytest.mark.parametrize("settings", ["1M", "1M,encrypted"])
def test_direct_write_survives_a_power_cut_that_host_writes_do_not(iscsi_array: IscsiArray, settings: str) -> None:
    volume = iscsi_array.add_volume(settings)
    disk = iscsi_array.device(volume.lun)
    before = volume.read(1)
    assert write(disk, 0).is_good and write(disk, 1).is_good
    volume.write(0, BLOCK)
    iscsi_array.power_cut()
    assert volume.read(0, 2) == BLOCK + before


def test_added_volume_keeps_the_earlier_changes(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("1M", ports=3, chap=("user", "secret123456"))
    url = array.url
    array.resize("2M")
    array.port(2).redirect(array.port(3))
    array.port(3).alua = "standby"
    added = array.add_volume("1M")
    assert array.urls == (url, added.url) and read(array.device(), 4095).is_good
    assert read(array.device(1, port=2)).sense == "2/04/0B"


@pytest.mark.parametrize("settings", ["big", "1M,name=volume0", "1M,file=/dev/null/disk"])
def test_rejected_volume_leaves_its_lun_free(iscsi_array: IscsiArray, settings: str) -> None:
    with pytest.raises(UserError):
        iscsi_array.add_volume(settings)
    assert iscsi_array.add_volume("1M").lun == 1


def test_invalid_range_is_rejected(iscsi_array_factory: ArrayFactory) -> None:
    volume = iscsi_array_factory("1G").volume()
    for lba, blocks in (-1, 1), (0, 0), (2097151, 2):
        with pytest.raises(UserError, match="blocks 0 to 2097151"):
            volume.read(lba, blocks)
    with pytest.raises(UserError, match="at most 131072"):
        volume.read(0, 131073)
    with pytest.raises(UserError, match="blocks of 512 bytes"):
        volume.write(0, BLOCK + b"x")


def test_site_reads_its_replica_and_keeps_an_added_volume(active_active_pair: ActiveActivePair) -> None:
    site = active_active_pair.b
    disk = active_active_pair.a.device()
    assert write(disk).is_good and site.volume().read() == read(disk).data
    with pytest.raises(UserError, match="through an initiator"):
        site.volume().write(0, BLOCK)
    (local := site.add_volume("1M")).write(0, BLOCK)
    site.kill()
    with pytest.raises(UserError, match="killed"):
        local.read()
    site.restart()
    assert local.read() == BLOCK
