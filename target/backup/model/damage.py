"""The description of the regions that a recovery point has lost."""

from collections.abc import Mapping
from dataclasses import replace

from storage_model.options.sizes import format_bytes
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from target.backup.model.protocol import MAX_DAMAGED_RANGES, RecoveryPoint, VolumeShape

_MAX_NAMED = 4
"""The most volumes, and the most ranges of each, that a text names."""


def with_damage(point: RecoveryPoint, lost: Mapping[str, DirtyBitmap]) -> RecoveryPoint:
    """Return ``point`` with the ``damaged`` ranges and the ``problem`` of the regions ``lost``, by volume."""
    shapes = [each for each in point.volumes if lost.get(each.name)]
    damaged = {each.name: _list_ranges(lost[each.name], each.size_bytes) for each in shapes}
    texts = [_describe(each, damaged[each.name], len(lost[each.name])) for each in shapes]
    return replace(point, damaged=damaged, problem=_join(texts, "volumes"))


def _list_ranges(regions: DirtyBitmap, size_bytes: int) -> tuple[tuple[int, int], ...]:
    runs: list[range] = []
    run = range(0)
    while run := regions.next_run(run.stop):
        if len(runs) == MAX_DAMAGED_RANGES:
            runs[-1] = range(runs[-1].start, regions.region_count)
            break
        runs.append(run)
    ends = [(each.start * REGION_BYTES, min(each.stop * REGION_BYTES, size_bytes)) for each in runs]
    return tuple((start, end - start) for start, end in ends)


def _describe(shape: VolumeShape, ranges: tuple[tuple[int, int], ...], region_count: int) -> str:
    blocks = [f"{offset // shape.block}-{(offset + length - 1) // shape.block}" for offset, length in ranges]
    amount = format_bytes(min(region_count * REGION_BYTES, shape.size_bytes))
    return f"volume {shape.name} has lost {amount}, in the blocks {_join(blocks, 'ranges')}"


def _join(texts: list[str], noun: str) -> str:
    rest = f" and further {noun}" if texts[_MAX_NAMED:] else ""
    return ", ".join(texts[:_MAX_NAMED]) + rest
