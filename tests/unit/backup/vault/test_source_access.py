"""The sources of one vault see only their own backups, and stay within their limits."""

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import Upload
from target.backup.model.policy import Rules
from target.backup.model.protocol import (
    BEGIN,
    LIST,
    MAX_UNREADABLE_REGIONS,
    READ,
    WRITE,
    BeginRequest,
    ListRequest,
    RecoveryPoint,
    RegionsRequest,
    VolumeShape,
    WriteRequest,
)
from target.backup.model.requests import FIRST_SOURCE
from target.backup.vault import source_access
from target.backup.vault.source_access import SourceAccess
from target.catalog.retention import Retention
from tests.support.snapshot_storage import block
from tests.support.vault_bench import SHAPE, VaultBench

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def bench() -> VaultBench:
    return await VaultBench().start()


async def send(bench: VaultBench, access: SourceAccess, value: int, name: str = "v") -> RecoveryPoint:
    await bench.source.volume.write(0, block(value))
    return await Upload(bench.source.snapshots, access, Copier(), name, "berlin", 60, lambda: {"v": SHAPE}).run(0)


async def test_sources_with_the_same_group_neither_see_nor_displace_each_other(bench: VaultBench) -> None:
    bench.vault.rules = Rules(Retention(1))
    sources = [SourceAccess(bench.vault, name) for name in (FIRST_SOURCE, "acme", "other")]
    points = [await send(bench, access, value) for value, access in enumerate(sources, 1)]
    assert list(bench.vault.list_points()) == ["v", "v@acme", "v@other"]
    for value, (access, own) in enumerate(zip(sources, points, strict=True), 1):
        for name in ("v", None):
            assert (await access.call(LIST, ListRequest(name))).points == (own,)
        assert (await access.call(READ, RegionsRequest("v", own.id, "v", [0])))[:512] == block(value)
    for name in ("v", "v@acme"):
        with pytest.raises(UserError):
            await sources[0].call(READ, RegionsRequest(name, points[1].id, "v", [0]))


async def test_source_at_its_quota_is_refused_and_keeps_its_points(bench: VaultBench) -> None:
    acme = SourceAccess(bench.vault, "acme")
    first = await send(bench, acme, 1)
    acme.quota_bytes = await acme.measure() + REGION_BYTES // 2
    with pytest.raises(UserError, match="source acme has used its quota"):
        await send(bench, acme, 2)
    assert [each.id for each in bench.vault.list_points()["v@acme"]] == [first.id]
    await send(bench, SourceAccess(bench.vault, FIRST_SOURCE), 3)
    acme.quota_bytes += REGION_BYTES
    await send(bench, acme, 4)


async def test_source_leaves_backups_for_the_others(bench: VaultBench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(source_access, "MAX_BACKUPS", 4)
    acme, other = (SourceAccess(bench.vault, name) for name in ("acme", "other"))
    acme.is_alone = other.is_alone = False
    for name in "ab":
        await send(bench, acme, 1, name)
    with pytest.raises(UserError, match="too few for the others"):
        await send(bench, acme, 1, "c")
    await send(bench, other, 1)


@pytest.mark.parametrize(
    ("quota_bytes", "is_full", "problem"),
    [(1 << 20, False, "used its quota"), (0, True, "no space"), (0, False, "unreadable regions")],
)
async def test_missing_regions_are_limited(bench: VaultBench, quota_bytes: int, is_full: bool, problem: str) -> None:
    acme = SourceAccess(bench.vault, "acme")
    acme.quota_bytes = quota_bytes
    begun = await acme.call(BEGIN, BeginRequest("v", "berlin", 60, (VolumeShape("v", 1 << 30, 512),), {}))
    bench.files.is_full = is_full

    async def send_too_many() -> None:
        for first in range(0, MAX_UNREADABLE_REGIONS + 1, 32):
            await acme.call(WRITE, WriteRequest("v", begun.id, "v", list(range(first, first + 32)), None, True))

    with pytest.raises(UserError, match=problem):
        await send_too_many()
