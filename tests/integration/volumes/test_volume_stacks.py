"""Every stack of filters on the stores that need no server. The tests of NBD and Ceph run the same stacks."""

import os

import pytest

from target.volume import Volume
from target.volumes import file_volume
from target.volumes.file_io import inline_io
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from target.volumes.memory_volume import MemoryVolume
from tests.support import handoff_loop
from tests.support.volume_stacks import (
    READS,
    USED_BYTES,
    WRITES,
    check_stack,
    each_stack,
    no_snapshot,
    p_vol,
    promoted,
    snapshot,
)

pytestmark = pytest.mark.sample("none")


@each_stack
async def test_all_methods_agree_on_memory(layers):
    accepted = await check_stack(MemoryVolume(USED_BYTES), layers)
    if {promoted, no_snapshot, snapshot}.issuperset(layers):
        assert "commit_now" in accepted


@each_stack
@pytest.mark.parametrize("kind", ["thin", "full", "tmpfs"])
def test_all_methods_agree_on_a_file(tmp_path, monkeypatch, kind, layers):
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: kind == "tmpfs")
    monkeypatch.setattr(file_system, "read_cached", os.preadv)  # not every file system has RWF_NOWAIT
    monkeypatch.setattr(inline_io, "_STALL_SECONDS", 60.0)  # a busy machine must not divert the writes to threads

    async def main(_):
        store = FileVolume.open(tmp_path / "v.img", USED_BYTES, create=True, is_thin=kind != "full")
        try:
            return await check_stack(store, layers)
        finally:
            await store.close()

    accepted = handoff_loop.run(main)

    # These filters must not cost a file its fast path.
    if {promoted, no_snapshot, snapshot, p_vol}.issuperset(layers):
        assert accepted >= {"read_now", "readv_now", "write_atomic"}
        assert accepted >= ({"submit_writes", "submit_reads"} if p_vol in layers else {"write_now", "read_allocated"})
        assert "commit_now" in accepted or kind != "tmpfs" or p_vol in layers


def test_stack_test_knows_every_method():
    used = {"flush", "submit_flush", "skip_flush", "skip_holes", "erase_atomic_journal", "close"}
    state = {"is_unmap_slow", "clear_lost_writes", "watch_losses"}
    methods = {name for name, value in vars(Volume).items() if callable(value) and not name.startswith("_")}
    assert methods - {each.__name__ for each in READS + WRITES} == used | state | {"replace_key"}
