"""Direct access to the volumes of the fixtures, and volumes that a test adds and removes."""

from pathlib import Path

import pytest

from pairvol.testing import ActiveActivePair, ArrayFactory, IscsiArray, UserError

pytestmark = pytest.mark.sample("none")

BLOCK = b"d" * 512


@pytest.mark.parametrize("settings", ["1M", "1M,encrypted"])
def test_direct_write_survives_a_power_cut_that_host_writes_do_not(iscsi_array: IscsiArray, settings: str) -> None:
    volume = iscsi_array.add_volume(settings)
    disk = iscsi_array.device(volume.lun)
    before = volume.read(1)
    disk.write(0, b"x" * 512)
    disk.write(1, b"x" * 512)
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
    assert array.urls == (url, added.url) and array.device().send("READ(10)", lba=4095).is_good
    assert array.device(1, port=2).send("READ(10)").sense == "2/04/0B"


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
    disk.write(0, b"x" * 512)
    assert site.volume().read() == disk.read(0)
    site.volume().write(1, BLOCK)
    assert disk.read(1) == BLOCK
    (local := site.add_volume("1M")).write(0, BLOCK)
    site.kill()
    with pytest.raises(UserError, match="killed"):
        local.read()
    site.restart()
    assert local.read() == BLOCK


@pytest.mark.parametrize("has_state_dir", [False, True])
def test_reused_lun_has_nothing_of_the_removed_volume(
    iscsi_array_factory: ArrayFactory, tmp_path: Path, has_state_dir: bool
) -> None:
    array = iscsi_array_factory(["1M", "1M"], state_dir=tmp_path if has_state_dir else None)
    disk = array.device(1)
    wwids = set()
    for _ in range(3):  # the first volume is from the array's configuration, and the others are added
        wwids.add(array.volume(1).wwid)
        array.resize("2M", lun=1)
        array.volume(1).write(0, BLOCK)
        assert array.device(1, "other").send("RESERVE(6)").is_good
        assert array.fail(on="read", lun=1).hits == 0
        array.port(1).set_alua("standby", lun=1)
        array.remove_volume(1)
        assert array.urls == (array.url,)
        assert array.add_volume("1M").lun == 1
        assert [disk.send("READ(10)").sense, disk.send("READ(10)", lba=2048).sense] == ["6/29/00", "5/21/00"]
        assert disk.read(0) == bytes(512)
    assert len(wwids) == 3


def test_failed_addition_keeps_the_record_of_the_hosts_at_its_lun(iscsi_array: IscsiArray, tmp_path: Path) -> None:
    iscsi_array.add_volume("1M", lun=5)
    disk = iscsi_array.device(5)
    disk.write(0, b"x" * 512)
    iscsi_array.remove_volume(5)
    with pytest.raises(UserError, match="missing"):
        iscsi_array.add_volume(f"file={tmp_path}/missing", lun=5)
    hosts = iscsi_array.thread.call(lambda: iscsi_array.array.server.attachments.list_hosts(5))
    assert hosts == {disk.initiator_name}


def test_removed_volume_keeps_its_wwid_and_cannot_access_its_successor(iscsi_array: IscsiArray) -> None:
    old = iscsi_array.add_volume("1M", lun=5)
    iscsi_array.remove_volume(5)
    new = iscsi_array.add_volume("1M", lun=5)
    assert old.wwid != new.wwid
    with pytest.raises(UserError, match="LUN 5 now has the WWID"):
        old.write(0, BLOCK)
    with pytest.raises(UserError, match="LUN 5 now has the WWID"):
        old.read()
    assert new.read() == bytes(512)


def test_port_lists_a_volume_that_is_added_later(iscsi_array: IscsiArray) -> None:
    port = iscsi_array.port(1)
    volume = iscsi_array.add_volume("1M")
    assert port.urls == (iscsi_array.url, volume.url)


def test_file_returns_at_another_lun_with_its_wwid_and_data(iscsi_array: IscsiArray, tmp_path: Path) -> None:
    wwid = iscsi_array.add_volume(f"1M,file={tmp_path}/disk", lun=300).wwid
    iscsi_array.device(300).write(0, b"d" * 512)
    iscsi_array.remove_volume(300)
    volume = iscsi_array.add_volume(f"file={tmp_path}/disk")
    assert (volume.lun, volume.wwid, volume.read()) == (1, wwid, BLOCK)


def test_last_volume_is_removed_during_a_power_cut_and_replaced(iscsi_array: IscsiArray) -> None:
    iscsi_array.device().write(0, b"x" * 512)
    iscsi_array.snapshot()
    iscsi_array.power_cut()
    iscsi_array.remove_volume(0)
    iscsi_array.restart()
    disk = iscsi_array.device()
    assert disk.send("READ(10)").sense == "5/25/00"
    iscsi_array.add_volume("1M")
    assert [disk.send("READ(10)").sense, disk.read(0)] == ["6/29/00", bytes(512)]


def test_snapshot_of_a_removed_file_is_not_restored(iscsi_array_factory: ArrayFactory, tmp_path: Path) -> None:
    array = iscsi_array_factory(["1M", "1M"], state_dir=tmp_path)
    snapshot = array.snapshot()
    array.remove_volume(1)
    with pytest.raises(UserError, match="was removed"):
        array.restore(snapshot)
    assert array.device().send("READ(10)").is_good


def test_snapshot_restores_the_memory_volumes_that_remain(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["1M", "1M"])
    snapshot = array.snapshot()
    array.volume(1).write(0, BLOCK)
    array.remove_volume(0)
    array.add_volume("1M").write(0, BLOCK)
    array.restore(snapshot)
    assert [array.volume(lun).read() for lun in (0, 1)] == [BLOCK, bytes(512)]
    snapshot.delete()


def test_used_lun_cannot_be_chosen_and_a_free_one_cannot_be_removed(iscsi_array: IscsiArray) -> None:
    with pytest.raises(UserError, match="LUN 0 is in use"):
        iscsi_array.add_volume("1M", lun=0)
    with pytest.raises(UserError, match="no LUN 1"):
        iscsi_array.remove_volume(1)


def test_site_changes_only_its_local_luns(active_active_pair: ActiveActivePair) -> None:
    site = active_active_pair.a
    with pytest.raises(UserError, match="use pairvol volume remove"):
        site.remove_volume(0)
    with pytest.raises(UserError, match="shared with another array"):
        site.ports[0].set_alua("standby", lun=0)
    site.add_volume("1M", lun=5)
    site.device(5).write(0, b"x" * 512)
    site.remove_volume(5)
    site.add_volume("1M", lun=5)
    site.restart()
    assert site.device(5).read(0) == bytes(512)
