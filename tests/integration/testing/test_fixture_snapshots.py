"""The methods ``snapshot`` and ``restore`` of a test array."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from pairvol.testing import ArrayFactory, IscsiArray, SessionLost, UserError
from tests.support.fault_commands import make_blocks, read_letters

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize("record", [True, False])
@pytest.mark.parametrize("volume", ["1M", "1M,file={}/disk", "1M,encrypted"])
def test_restore_returns_all_volumes_to_any_snapshot(
    iscsi_array_factory: ArrayFactory, tmp_path: Path, volume: str, record: bool
) -> None:
    array = iscsi_array_factory([volume.format(tmp_path), "1M"], record=record)
    disks = [array.device(0), array.device(1)]
    snapshots = {}
    for letters in (b"aa", b"bb", b"cc"):
        assert all(disk.send("WRITE(10)", lba=127, write=make_blocks(letters)).is_good for disk in disks)
        snapshots[letters] = array.snapshot()
    for letters in (b"aa", b"cc", b"bb"):
        array.restore(snapshots[letters])
        assert [read_letters(array.device(lun), 127, 2) for lun in (0, 1)] == [letters, letters]
    with pytest.raises(SessionLost):
        disks[0].send("READ(10)")
    assert [path.name for path in tmp_path.glob("*.snapshots")] == []


def test_snapshot_has_unflushed_writes_and_a_power_cut_does_not_undo_the_restore(iscsi_array: IscsiArray) -> None:
    iscsi_array.device().write(0, b"a" * 512)
    snapshot = iscsi_array.snapshot()
    iscsi_array.power_cut()
    iscsi_array.restart()
    disk = iscsi_array.device()
    assert read_letters(disk) == b"\0"
    disk.write(0, b"b" * 512)
    iscsi_array.restore(snapshot)
    iscsi_array.power_cut()
    iscsi_array.restart()
    assert read_letters(iscsi_array.device()) == b"a"


def test_unusable_snapshot_is_rejected_without_a_restart(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("1M")
    other = iscsi_array_factory("1M")
    disk = array.device()
    deleted = array.snapshot()
    damaged = array.snapshot()
    deleted.delete()
    array.thread.run(array.array.snapshots.invalidate(array.array.config.volumes[0].name, "damaged"))
    for snapshot, message in ((deleted, "was deleted"), (damaged, "is invalid"), (other.snapshot(), "same array")):
        with pytest.raises(UserError, match=message):
            array.restore(snapshot)
    assert disk.send("READ(10)").is_good


def test_restore_during_a_format_is_rejected(iscsi_array: IscsiArray, monkeypatch: pytest.MonkeyPatch) -> None:
    snapshot = iscsi_array.snapshot()
    with monkeypatch.context() as patch:
        patch.setattr(iscsi_array.array.units[0], "operation", Mock(operation=Mock(is_sanitize=False)))
        with pytest.raises(UserError, match="is being sanitized or formatted"):
            iscsi_array.restore(snapshot)
