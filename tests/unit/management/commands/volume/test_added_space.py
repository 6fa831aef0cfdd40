"""The erasure of the space that ``volume grow`` adds."""

from contextlib import nullcontext

from storage_model.volume import Extent
from target.management.commands.volume import added_space
from target.management.commands.volume.added_space import AddedSpace, erase_step
from target.volumes.memory_volume import MemoryVolume

END = 1 << 40


async def test_erasure_takes_no_steps_for_holes(monkeypatch):
    store = MemoryVolume(2 * END)
    for offset in (0, 512, END // 2, END):
        await store.write(offset, b"x" * 512)
    monkeypatch.setattr(added_space, "_opening", lambda *_: nullcontext(store))

    start = 512
    for _ in range(3):
        start = (await erase_step.function(None, AddedSpace("v", start, END))).offset_bytes

    assert start == END
    data = [each for each in await store.block_status(0, 2 * END) if each.is_mapped]
    assert data == [Extent(0, 512, True), Extent(END, 512, True)]
