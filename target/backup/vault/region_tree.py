"""The map from the regions of a volume to their data: a persistent radix tree, whose references form a Merkle tree. [C]

A node is an array of references. A change copies the path to the root, so recovery points share all other nodes, and a
walk that compares two trees skips them. The height is fixed, so a volume can grow without any change to its tree.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from target.backup.model.records import REFERENCE_BYTES
from target.backup.vault.packs import HOLE, LOST, NODE_BYTES, OpenPack, Packs, Reference

FAN_OUT = NODE_BYTES // REFERENCE_BYTES
HEIGHT = 5
"""That of a root. A leaf has the height 1, and a region 0. A reference covers ``FAN_OUT ** height`` regions."""
_EMPTY_NODE = HOLE * FAN_OUT
_LOST_NODE = LOST * FAN_OUT

type Filter = Callable[[Reference, Sequence[Reference]], bool]
"""A condition on a reference, and on those that other trees have in its place."""


class Visit(NamedTuple):
    """One node of a walk, and those of its ``regions`` that the walk covers."""

    reference: Reference
    height: int
    regions: range
    node: bytes | None
    """The content, or None if it is lost."""
    data: dict[int, Reference]
    """The selected references of a leaf, by region."""


def _get_child(node: bytes | None, index: int) -> Reference:
    return (node or _LOST_NODE)[index * REFERENCE_BYTES : (index + 1) * REFERENCE_BYTES]


class RegionTrees:
    """The trees in ``packs``, each of which is named by its root. The methods raise VolumeError."""

    def __init__(self, packs: Packs) -> None:
        self._packs = packs

    async def _load(self, reference: Reference) -> bytes | None:
        if reference == LOST:
            return None
        return _EMPTY_NODE if reference == HOLE else await self._packs.read_node(reference)

    async def look_up(self, root: Reference, regions: Sequence[int], height: int = 0) -> list[Reference]:
        """Return the reference of ``height`` that covers each region. Below a lost node, that is LOST."""
        found = [root] * len(regions)
        for level in reversed(range(height, HEIGHT)):
            nodes = {each: await self._load(each) for each in dict.fromkeys(found)}
            indexes = (region // FAN_OUT**level % FAN_OUT for region in regions)
            found = [_get_child(nodes[each], index) for each, index in zip(found, indexes, strict=True)]
        return found

    async def walk(
        self, root: Reference, regions: range, others: Sequence[Reference] = (), is_wanted: Filter = lambda *_: True
    ) -> AsyncIterator[Visit]:
        """Yield the nodes that cover ``regions``, in ascending order and after their children.

        The walk omits holes, and the references that one of the trees ``others`` has in the same place.
        """

        def is_selected(reference: Reference, rivals: Sequence[Reference]) -> bool:
            return reference != HOLE and reference not in rivals and is_wanted(reference, rivals)

        async def visit(own: Reference, rivals: Sequence[Reference], height: int, first: int) -> AsyncIterator[Visit]:
            """Yield the selected nodes of the subtree ``own``, which starts at the region ``first``, children first.

            ``rivals`` are the references at the same place in the other trees. A leaf has the ``height`` 1, and its
            children are data regions. An unreadable node loads as None, and is yielded without children.
            """
            await asyncio.sleep(0)  # cached nodes must not keep the event loop
            step = FAN_OUT ** (height - 1)  # the regions below one child
            covered = range(max(first, regions.start), min(first + step * FAN_OUT, regions.stop))
            node = await self._load(own)
            rival_nodes = [await self._load(each) for each in dict.fromkeys(rivals)]

            data = {}
            child_starts = range(covered.start - covered.start % step, covered.stop, step) if node else ()
            for start in child_starts:
                index = (start - first) // step
                child = _get_child(node, index)
                rival_children = [_get_child(each, index) for each in rival_nodes]
                if not is_selected(child, rival_children):
                    continue
                if height == 1:
                    data[start] = child
                    continue
                async for each in visit(child, rival_children, height - 1, start):
                    yield each
            yield Visit(own, height, covered, node, data)

        if regions and is_selected(root, others):
            async for each in visit(root, others, HEIGHT, 0):
                yield each

    async def list_data(self, root: Reference, regions: range, others: Sequence[Reference] = ()) -> list[range]:
        """Return the ascending runs of ``regions`` that are neither holes nor shared with ``others``."""
        runs: list[range] = []
        async for visit in self.walk(root, regions, others):
            for run in (range(each, each + 1) for each in visit.data) if visit.node else [visit.regions]:
                runs.append(range(runs.pop().start, run.stop) if runs and runs[-1].stop == run.start else run)
        return runs

    async def update(
        self, root: Reference, region_count: int, changes: Mapping[int, Reference], pack: OpenPack
    ) -> tuple[Reference, list[range]]:
        """Add the nodes of a changed tree to ``pack``. Return its root, and the regions of the lost nodes on the way.

        The unchanged regions of a lost node stay LOST.
        """
        lost: list[range] = []

        async def rebuild(reference: Reference, height: int, first: int, regions: Sequence[int]) -> Reference:
            """Copy the subtree that starts at the region ``first``, with the changes of ``regions``."""
            if not height:
                return changes[first]

            step = FAN_OUT ** (height - 1)  # the regions below one child
            if (old := await self._load(reference)) is None:
                lost.append(range(first, min(first + step * FAN_OUT, region_count)))
                child_count = len(lost[-1][::step])  # the others are beyond the volume's end, and become holes
                old = (LOST * child_count).ljust(NODE_BYTES, b"\0")

            node = bytearray(old)
            for index, below in groupby(regions, lambda region: (region - first) // step):
                child = await rebuild(_get_child(old, index), height - 1, first + index * step, list(below))
                node[index * REFERENCE_BYTES : (index + 1) * REFERENCE_BYTES] = child
            return HOLE if node == _EMPTY_NODE else pack.add_node(bytes(node))

        new_root = await rebuild(root, HEIGHT, 0, sorted(changes)) if changes else root
        return new_root, lost
