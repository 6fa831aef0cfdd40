"""The vault of each release: its recovery points, policy and damage, and the conversion of the unnumbered one."""

import asyncio
import errno
import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.assembly.config_source import ConfigSource
from target.backup.model import protocol
from target.backup.model.protocol import (
    BeginRequest,
    ListRequest,
    PointRequest,
    RecoveryPoint,
    RegionsRequest,
    ScanRequest,
    VaultAccess,
    VerifyRequest,
    WriteRequest,
)
from target.backup.model.requests import FIRST_SOURCE
from target.backup.vault.copied_vault import CopiedVault
from target.backup.vault.directory import VaultDirectory
from target.backup.vault.settings import load_settings
from target.backup.vault.vault import Vault
from target.cli.check import check_start
from target.migrations.vault import convert_vault
from target.state.site_files import SiteFiles
from target.testing.harness.processes import ROOT
from tests.support.backups import read_all
from tests.support.managed_sites import ManagedSite
from tests.upgrade.standalone_samples import POINTS, RETENTION, RETIRED, UNNUMBERED_VAULT, Sample

pytestmark = pytest.mark.sample("one case")

RELEASES = Sample.VAULT.list_releases()
SHOP = list(POINTS["shop"])


@pytest.fixture
def unnumbered(tmp_path: Path) -> Path:
    return Sample.VAULT.unpack(UNNUMBERED_VAULT, tmp_path)[0]


def hash_files(directory: Path) -> dict[Path, bytes]:
    files = (each for each in directory.rglob("*") if each.is_file())
    return {each.relative_to(directory): sha256(each.read_bytes()).digest() for each in files}


def overwrite(path: Path, offset: int, data: bytes = b"damage") -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def query(state: Path, statement: str) -> list[tuple]:
    with closing(sqlite3.connect(state / "metadata.sqlite")) as database, database:
        return database.execute(statement).fetchall()


@asynccontextmanager
async def serving(state: Path) -> AsyncIterator[Vault]:
    """Yield the vault of an array that has started on ``state``."""
    convert_vault(state)
    rules = load_settings(SiteFiles(state)).rules
    with closing(VaultDirectory(state / "vault", is_writable=True)) as files:
        vault = Vault("oslo", files, rules, time.time, lambda: os.urandom(16).hex())
        await vault.load()
        try:
            yield vault
        finally:
            await vault.stop()


async def list_points(vault: VaultAccess, name: str = "shop") -> tuple[RecoveryPoint, ...]:
    return (await vault.call(protocol.LIST, ListRequest(name))).points


async def restore(vault: VaultAccess, point: RecoveryPoint) -> dict[str, bytes]:
    """Return the volumes of ``point``, without those that are known to be damaged."""
    volumes = {}
    for shape in (each for each in point.volumes if each.name not in point.damaged):
        address = point.name, point.id, shape.name
        data = bytearray(shape.size_bytes)
        for run in await vault.call(protocol.SCAN, ScanRequest(*address, 0, 1024)):
            for region in range(*run):
                content = await vault.call(protocol.READ, RegionsRequest(*address, [region]))
                data[region * REGION_BYTES : (region + 1) * REGION_BYTES] = content
        assert not any(data[shape.size_bytes :])
        volumes[shape.name] = bytes(data[: shape.size_bytes])
    return volumes


async def restore_all(vault: VaultAccess) -> list[dict[str, bytes]]:
    return [await restore(vault, each) for each in await list_points(vault)]


async def verify(vault: VaultAccess) -> tuple[RecoveryPoint, ...]:
    for point in await list_points(vault):
        for shape in point.volumes:
            await vault.call(protocol.VERIFY, VerifyRequest(point.name, point.id, shape.name, 0))
    return await list_points(vault)


@pytest.mark.parametrize("release", RELEASES)
async def test_copy_of_a_vault_restores_both_points_and_stays_unchanged(release: str, tmp_path: Path) -> None:
    state, _ = Sample.VAULT.unpack(release, tmp_path)
    before = hash_files(state)
    with CopiedVault(state) as vault:
        assert [each.problem for each in await verify(vault)] == ["", ""]
        assert await restore_all(vault) == SHOP
    assert hash_files(state) == before


@pytest.mark.parametrize("release", RELEASES)
async def test_vault_keeps_its_points_policy_damage_and_token(release: str, tmp_path: Path) -> None:
    state, token = Sample.VAULT.unpack(release, tmp_path)
    async with serving(state) as vault:
        assert await restore_all(vault) == SHOP
        first, _ = points = await list_points(vault)
        assert {(each.site, each.every_seconds, bool(each.kept)) for each in points} == {("rome", 86400, True)}
        assert {each.group for each in first.volumes} == {"shop"}
        assert vault.get_policy("shop").held == {first.point}
        assert (vault.find_interval("shop"), vault.find_interval(RETIRED)) == (86400, 0)

        (retired,) = await list_points(vault, RETIRED)
        if release == UNNUMBERED_VAULT:
            assert [await restore(vault, retired)] == list(POINTS[RETIRED])
        else:
            assert retired.damaged == {RETIRED: ((REGION_BYTES, REGION_BYTES),)}

    settings = load_settings(SiteFiles(state))
    assert (settings.format_token(FIRST_SOURCE), str(settings.rules.keep)) == (token, RETENTION)


@pytest.mark.parametrize("release", RELEASES)
async def test_new_point_builds_on_the_old_ones_and_outlasts_them(release: str, tmp_path: Path) -> None:
    state, _ = Sample.VAULT.unpack(release, tmp_path)
    region = b"\xee" * REGION_BYTES
    third = SHOP[1] | {"db": region + SHOP[1]["db"][REGION_BYTES:]}
    async with serving(state) as vault:
        first, second = await list_points(vault)
        begun = await vault.call(protocol.BEGIN, BeginRequest("shop", "rome", 86400, second.volumes, {}))
        await vault.call(protocol.WRITE, WriteRequest("shop", begun.id, "db", [0], region))
        await vault.call(protocol.COMMIT, PointRequest("shop", begun.id))

        await vault.delete("shop", [first.id])
        assert await restore_all(vault) == [SHOP[1], third]
        await vault.delete("shop", [second.id])
        assert await restore_all(vault) == [third]

    stored = b"".join(each.read_bytes() for each in state.glob("vault/shop/packs/*.data"))
    assert set(stored) | {0} == set(third["db"] + third["log"]), "the data of the deleted points is free"


async def test_array_restores_both_points_of_an_unconverted_vault(unnumbered: Path, tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "lima")
    site.init()
    await site.start()
    try:
        points = (await site.manage("backup list", name="shop", token=str(unnumbered)))["points"]
        for prefix, point, expected in zip("ab", points, SHOP, strict=True):
            done = await site.cli("backup", "restore", "shop", point["point"], "--as", prefix, f"--vault={unnumbered}")
            assert done.status == 0, done
            assert await read_all(site, *(f"{prefix}-{name}" for name in expected)) == list(expected.values())
    finally:
        await site.stop()


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_check_changes_nothing_and_a_start_converts_the_vault(unnumbered: Path, is_interrupted: bool) -> None:
    if is_interrupted:
        with patch.object(sqlite3, "connect", refusing_to_write(unnumbered)), pytest.raises(UserError, match="full"):
            convert_vault(unnumbered)
    before = hash_files(unnumbered)
    command = sys.executable, "-m", "target", "config", "check", f"--state-dir={unnumbered}"
    subprocess.run(command, check=True, cwd=ROOT)
    assert hash_files(unnumbered) == before

    config = ConfigSource(state_dir=str(unnumbered)).prepare()
    assert [each.name for each in config.volumes] == [RETIRED]
    assert not (unnumbered / "config.d").exists()
    with CopiedVault(unnumbered / "vault") as vault:
        assert asyncio.run(restore_all(vault)) == SHOP


def refusing_to_write(state: Path) -> Callable[..., sqlite3.Connection]:
    """Return a substitute for ``sqlite3.connect`` that opens the database of ``state`` only by a read-only URI."""
    connect = sqlite3.connect

    def connect_to_read(path: Path | str, *, uri: bool = False) -> sqlite3.Connection:
        if not uri and Path(path).parent == state:
            raise sqlite3.OperationalError("database or disk is full")
        return connect(path, uri=uri)

    return connect_to_read


def test_conversion_leaves_only_the_promoted_volume_to_the_array(unnumbered: Path) -> None:
    convert_vault(unnumbered)
    assert [each.name for each in unnumbered.glob("*.img*")] == ["mail.img"]
    assert [each.name for each in unnumbered.glob("config.d/volume-*")] == ["volume-mail.toml"]
    assert query(unnumbered, "SELECT * FROM snapshot") == []
    assert query(unnumbered, "SELECT file FROM volume_file") == [("mail.img",)]


def test_converted_points_share_their_unchanged_data(unnumbered: Path) -> None:
    convert_vault(unnumbered)
    sizes = [each.stat().st_size // REGION_BYTES for each in sorted(unnumbered.glob("vault/shop/packs/*.data"))]
    assert sizes == [5, 4]


# Interruptions


@contextmanager
def before_each_change(act: Callable[[], None]) -> Iterator[None]:
    """Call ``act`` before each flush, and before each change of a directory."""

    def intercept(function: Callable, *arguments: object, **options: object) -> object:
        act()
        return function(*arguments, **options)

    with ExitStack() as patches:
        patches.enter_context(patch.object(os, "fsync", partial(intercept, lambda _: None)))
        for name in ("rename", "replace", "unlink"):
            patches.enter_context(patch.object(os, name, partial(intercept, getattr(os, name))))
        yield


def describe_names(state: Path) -> frozenset[tuple[Path, int]]:
    return frozenset((each, each.stat().st_size) for each in state.rglob("*"))


def describe_result(state: Path) -> list[object]:
    directories = [hash_files(state / each) for each in ("vault", "secrets", "config.d")]
    return [*directories, sorted(os.listdir(state)), query(state, "SELECT * FROM snapshot")]


async def test_conversion_that_is_killed_at_any_step_restores_and_can_be_repeated(unnumbered: Path) -> None:
    images: dict[object, Path] = {}

    def copy_state() -> None:
        if (names := describe_names(unnumbered)) not in images:
            images[names] = unnumbered.with_name(f"killed-{len(images)}")
            subprocess.run(["cp", "-a", unnumbered, images[names]], check=True)

    with before_each_change(copy_state):
        convert_vault(unnumbered)
    expected = describe_result(unnumbered)

    assert len(images) > 40
    for state in images.values():
        with CopiedVault(state) as vault:
            assert await restore_all(vault) == SHOP, state
        with before_each_change(lambda: None):
            convert_vault(state)
        assert describe_result(state) == expected


def test_conversion_that_finds_the_disk_full_at_any_flush_can_be_repeated(unnumbered: Path) -> None:
    repeated = []
    for failing in count():
        state = unnumbered.with_name(f"full-{failing}")
        subprocess.run(["cp", "-a", unnumbered, state], check=True)
        results = [None] * failing + [OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))]
        with patch.object(os, "fsync", side_effect=results):
            try:
                convert_vault(state)
            except UserError as error:
                message = str(error)
            else:
                break

        assert "No space left on device; nothing is lost" in message
        with before_each_change(lambda: None):
            convert_vault(state)
        repeated.append(describe_result(state))

    assert failing > 40 and repeated == [describe_result(state)] * failing


async def test_full_vault_is_not_converted_and_still_restores(unnumbered: Path) -> None:
    before = hash_files(unnumbered)
    with (
        patch.object(shutil, "disk_usage", return_value=SimpleNamespace(free=REGION_BYTES)),
        pytest.raises(UserError, match=r"needs .* only 64.0 KiB are free; nothing was changed; .* --vault "),
    ):
        convert_vault(unnumbered)
    assert hash_files(unnumbered) == before
    with CopiedVault(unnumbered) as vault:
        assert await restore_all(vault) == SHOP


def test_unrelated_directory_with_the_name_vault_stops_the_conversion(unnumbered: Path) -> None:
    (unnumbered / "vault").mkdir()
    before = hash_files(unnumbered)
    with pytest.raises(UserError, match="vault exists, but the vault now needs that name"):
        convert_vault(unnumbered)
    assert hash_files(unnumbered) == before


# Damage in the unnumbered vault


async def test_damaged_region_of_a_side_file_is_lost_only_in_its_point(unnumbered: Path) -> None:
    overwrite(next(unnumbered.glob("vault.db.*.snapshots/*.1")), (2 + 1) * REGION_BYTES)
    async with serving(unnumbered) as vault:
        for points in (await list_points(vault), await verify(vault)):
            assert [each.damaged for each in points] == [{"db": ((REGION_BYTES, REGION_BYTES),)}, {}]
        assert await restore_all(vault) == [{"log": SHOP[0]["log"]}, SHOP[1]]


async def test_data_with_a_wrong_checksum_is_kept_but_not_restored_as_the_volume(unnumbered: Path) -> None:
    overwrite(next(unnumbered.glob("vault.db.*.img")), 3 * REGION_BYTES)
    wrong = bytearray(SHOP[1]["db"])
    wrong[3 * REGION_BYTES : 3 * REGION_BYTES + 6] = b"damage"
    async with serving(unnumbered) as vault:
        for points in (await list_points(vault), await verify(vault)):
            assert [list(each.damaged) for each in points] == [[], ["db"]]
        assert await restore_all(vault) == [SHOP[0], {"log": SHOP[1]["log"], "db.unverified": wrong}]


@pytest.mark.parametrize("cause", ["invalid", "bitmap"])
async def test_point_without_its_side_file_is_listed_as_lost(unnumbered: Path, cause: str) -> None:
    if cause == "invalid":
        query(
            unnumbered,
            "UPDATE snapshot SET record = json_set(record, '$.state', 'invalid')"
            " WHERE number = 1 AND volume LIKE 'vault.db.%'",
        )
    else:
        overwrite(next(unnumbered.glob("vault.db.*.snapshots/*.1")), 8)
    async with serving(unnumbered) as vault:
        assert [each.damaged for each in await verify(vault)] == [{"db": ((0, len(SHOP[0]["db"])),)}, {}]
        assert await restore_all(vault) == [{"log": SHOP[0]["log"]}, SHOP[1]]


async def test_point_whose_deletion_was_interrupted_still_serves_the_older_one(unnumbered: Path) -> None:
    query(unnumbered, "UPDATE snapshot SET record = json_set(record, '$.state', 'merging') WHERE number = 2")
    async with serving(unnumbered) as vault:
        assert await restore_all(vault) == SHOP[:1]


async def test_missing_file_stops_the_conversion_until_it_is_given_up(unnumbered: Path) -> None:
    (file := next(unnumbered.glob("vault.log.*.img"))).unlink()
    only_db = [{"db": each["db"]} for each in SHOP]
    before = hash_files(unnumbered)
    with pytest.raises(UserError, match=f"{file}: No such file or directory; nothing was changed"):
        convert_vault(unnumbered)
    assert hash_files(unnumbered) == before
    with CopiedVault(unnumbered) as vault:
        assert await restore_all(vault) == only_db

    file.touch()
    async with serving(unnumbered) as vault:
        assert await restore_all(vault) == only_db


# Later releases


def renumber(path: Path) -> None:
    path.write_bytes(path.read_bytes().replace(b"pairvol-vault 1 ", b"pairvol-vault 1000 "))


@pytest.mark.parametrize("record", ["policy", "points/0000000002-*"])
async def test_backup_with_a_record_of_a_later_release_is_refused_and_untouched(record: str, tmp_path: Path) -> None:
    state, _ = Sample.VAULT.unpack(RELEASES[-1], tmp_path)
    with CopiedVault(state) as vault:
        shapes = (await list_points(vault))[-1].volumes
    for path in state.glob(f"vault/shop/{record}.[ab]"):
        renumber(path)
    before = hash_files(state / "vault")

    refusal = r"written by a later version of pairvol \(format 1000, .* install that version again$"
    with CopiedVault(state) as copy, pytest.raises(UserError, match=refusal):
        await list_points(copy)
    async with serving(state) as vault:
        with pytest.raises(UserError, match=refusal):
            await vault.call(protocol.BEGIN, BeginRequest("shop", "rome", 60, shapes, {}))
        await vault.expire("shop")
    assert hash_files(state / "vault") == before


async def test_wrong_format_number_in_one_copy_of_a_manifest_is_repaired(tmp_path: Path) -> None:
    state, _ = Sample.VAULT.unpack(RELEASES[-1], tmp_path)
    renumber(path := next(state.glob("vault/shop/points/*.a")))
    async with serving(state) as vault:
        assert [each.problem for each in await verify(vault)] == ["", ""]
    assert path.read_bytes() == path.with_suffix(".b").read_bytes()


def test_export_that_a_host_has_changed_prevents_the_conversion_until_its_changes_are_discarded(unnumbered):
    overlay = min(unnumbered.rglob("*.overlay"))
    overwrite(overlay, 512, b"\xa5")  # the first region is in the overlay
    (unnumbered / "lock").touch()
    before = hash_files(unnumbered)
    source = ConfigSource(state_dir=str(unnumbered))

    with pytest.raises(UserError, match=f"a host has written to its export .*; nothing was changed; .* rm {overlay}$"):
        source.prepare()
    assert hash_files(unnumbered) == before

    overlay.unlink()
    source.prepare()


async def test_check_finds_an_obstacle_of_the_conversion(unnumbered):
    (unnumbered / "vault").mkdir()
    preview = ConfigSource(state_dir=str(unnumbered)).preview()
    with preview as (config, state), pytest.raises(UserError, match="the vault now needs that name"):
        await check_start(config, state)
