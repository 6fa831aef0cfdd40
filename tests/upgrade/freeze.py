"""Freeze this checkout's formats, code and state in a new directory: ``python -m tests.upgrade.freeze``.

If the format numbers are already frozen, only the compatible additions are recorded, such as a new command.
"""

import argparse
import ast
import asyncio
import datetime
import itertools
import shutil
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from storage_model.process.version import COMMIT, COMMIT_FILE, VERSION
from target.backup.vault import settings as vault_settings
from target.management.setup import commands, witness_service
from target.management.setup.witness_access import resolve_token
from target.network import certificates
from target.testing.harness.processes import ROOT
from tests.matrix.hosts import GOOD, VOLUME_BYTES
from tests.upgrade.formats import NUMBERS, describe_formats, find_changes
from tests.upgrade.frozen import (
    ACTIVE_ACTIVE,
    ACTIVE_PASSIVE,
    CHAP,
    CHAP_HOST,
    CHAP_SECRET,
    QUORUM,
    VERSIONS_DIRECTORY,
    WITNESS_PORT,
    Expected,
    FrozenVersion,
    UpgradeSites,
    installation_in,
    run_tar,
)
from tests.upgrade.frozen_backups import populate_backups, source_and_vault

_PACKAGES = ("initiator_shim", "storage_model", "target")
_VERSIONS_WITH_CODE = 2
_TAR_OPTIONS = "--create", "--gzip", "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"


class _DocstringRemover(ast.NodeTransformer):
    def visit_Expr(self, node: ast.Expr) -> ast.Expr:
        """Empty a docstring. One that is left in place keeps ``__doc__`` a string, and its block a statement."""
        return ast.Expr(ast.Constant("")) if isinstance(node.value, ast.Constant) else node


def _copy_code(destination: Path) -> None:
    """Copy the packages without comments and docstrings, to save space."""
    for source in (path for package in _PACKAGES for path in (ROOT / package).rglob("*.py")):
        (copy := destination / source.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(ast.unparse(_DocstringRemover().visit(ast.parse(source.read_text()))))
    (destination / COMMIT_FILE.relative_to(ROOT)).write_text(COMMIT)


def _pack_code(directory: Path, archive: Path) -> None:
    with tarfile.open(archive, "w:xz", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(filter(Path.is_file, directory.rglob("*"))):
            member = tarfile.TarInfo(str(path.relative_to(directory)))
            member.size = path.stat().st_size
            with path.open("rb") as file:
                tar.addfile(member, file)


@contextmanager
def _generating_test_keys() -> Iterator[None]:
    """Make the setup generate the private keys 1, 2 and 3, with certificates that last for 900 years."""
    keys = itertools.count(1)
    names = itertools.count(1)
    with (
        patch.object(ec, "generate_private_key", lambda curve: ec.derive_private_key(next(keys), curve)),
        patch.object(certificates, "secrets", SimpleNamespace(token_hex=lambda _: f"TEST ONLY {next(names)}")),
        patch.object(certificates, "LIFETIME", datetime.timedelta(days=900 * 365)),
        patch.object(witness_service, "secrets", SimpleNamespace(token_bytes=lambda size: b"test-only".ljust(size))),
        patch.object(vault_settings, "secrets", SimpleNamespace(token_bytes=lambda size: b"test-only".ljust(size))),
    ):
        yield


async def _set_up(sites: UpgradeSites) -> None:
    token = witness_service.WitnessDirectory(sites.witness.state).prepare("127.0.0.1", WITNESS_PORT)
    await sites.witness.start()
    witness = await asyncio.to_thread(resolve_token, token)
    sites.berlin.settings = commands.init(sites.berlin.state, sites.berlin.options, witness)
    await sites.berlin.start()
    await sites.join_and_start(sites.paris, sites.berlin.settings["token"])
    await sites.until_healthy()


async def _write(sites: UpgradeSites, lun: int, regions: range, label: str) -> None:
    assert await sites.node.write(sites.berlin, lun, regions, label) == GOOD


async def _populate(sites: UpgradeSites) -> Expected:
    """Create the state. If a new format stores a new kind of state, create some here, and check it in the tests."""
    berlin = sites.berlin
    paris = sites.paris
    node = sites.node
    (secret := sites.directory / "chap-secret").write_text(CHAP_SECRET)
    secret.chmod(0o600)
    for line in (
        f"volume add aa {VOLUME_BYTES} --lun {ACTIVE_ACTIVE} --active-active",
        f"volume add ap {VOLUME_BYTES} --lun {ACTIVE_PASSIVE} --active-passive",
        f"volume add quorum 1M --lun {QUORUM} --quorum",
        f"host add {node.iqn} --volume aa ap --no-chap",
        f"host add {CHAP_HOST} --volume ap --chap-user {CHAP.user} --chap-secret-file {secret}",
    ):
        await sites.run(berlin, line)
    assert await node.reserve(berlin, ACTIVE_ACTIVE) == GOOD
    await node.reserve(paris, ACTIVE_ACTIVE)  # only registers the second path
    await _write(sites, ACTIVE_ACTIVE, range(3), "aa before the snapshot")
    await _write(sites, ACTIVE_PASSIVE, range(3), "ap before the split")
    await sites.run(berlin, "snapshot create aa kept")
    snapshot = await sites.observe(berlin, ACTIVE_ACTIVE)
    await _write(sites, ACTIVE_ACTIVE, range(2, 5), "aa after the snapshot")
    await sites.run(berlin, "pair split ap")
    await _write(sites, ACTIVE_PASSIVE, range(2, 5), "ap only at berlin")
    reservation = (await sites.observe(paris, ACTIVE_ACTIVE)).reservation
    node.disconnect([paris])
    await paris.stop()
    await _write(sites, ACTIVE_ACTIVE, range(4, 7), "aa only at berlin")
    views = {lun: await sites.observe(berlin, lun) for lun in (ACTIVE_ACTIVE, ACTIVE_PASSIVE)}
    return Expected(
        VERSION,
        {site.site: site.iqn for site in sites.both},
        {"berlin": views, "paris": views | {ACTIVE_ACTIVE: replace(views[ACTIVE_ACTIVE], reservation=reservation)}},
        snapshot.regions,
        (await berlin.status(ACTIVE_PASSIVE)).differing_bytes,
    )


def _render_formats() -> str:
    return "".join(f"{line}\n" for line in describe_formats())


async def _freeze(version: FrozenVersion, scratch: Path) -> None:
    _copy_code(code := scratch / "code")
    _pack_code(code, version.code)
    async with installation_in(scratch) as sites:
        sites.use_code(code)
        with _generating_test_keys():
            await _set_up(sites)
        expected = await _populate(sites)
    run_tar(scratch, *_TAR_OPTIONS, "--file", version.state, "berlin", "paris", "witness")
    version.expectations.write_text(msgspec.json.format(expected.encode(), indent=0) + "\n")
    version.formats.write_text(_render_formats())
    await _freeze_backups(version, scratch, code)


async def _freeze_backups(version: FrozenVersion, scratch: Path, code: Path) -> None:
    async with source_and_vault(scratch) as (rome, oslo):
        rome.root = oslo.root = code
        with _generating_test_keys():
            await populate_backups(rome, oslo)
    run_tar(scratch, *_TAR_OPTIONS, "--file", version.backups, "rome", "oslo")


def is_frozen(version: FrozenVersion) -> bool:
    """Return whether ``version`` exists and describes all formats of this checkout, including compatible additions."""
    return version.formats.exists() and version.formats.read_text() == _render_formats()


def record_additions(version: FrozenVersion) -> None:
    """Add the compatible changes to the description of ``version``. Exit, and change nothing, if there are others."""
    frozen = version.formats.read_text().splitlines()
    if changed := [area for area in NUMBERS if find_changes(frozen, describe_formats(), area)]:
        fix = "raise the format number or, if that version was never published, add --again"
        sys.exit(f"incompatible change of {', '.join(changed)}; {fix}")
    version.formats.write_text(_render_formats())


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.freeze", description=__doc__)
    parser.add_argument("--into", type=Path, default=VERSIONS_DIRECTORY, help="default: tests/upgrade/versions")
    parser.add_argument("--check", action="store_true", help="change nothing, and exit with 1 unless all is frozen")
    parser.add_argument("--again", action="store_true", help="replace the current version, which must be unreleased")
    options = parser.parse_args()
    directory = options.into
    version = FrozenVersion.of(NUMBERS, directory)
    if options.check:
        sys.exit(0 if is_frozen(version) else 1)
    if version.path.exists() and not options.again:
        record_additions(version)
        print(f"{version.path} exists; {version.formats.name} is now up to date")
        return
    with TemporaryDirectory() as scratch:
        (made := Path(scratch, "frozen")).mkdir()
        asyncio.run(_freeze(FrozenVersion(made), Path(scratch)))
        shutil.copytree(made, version.path, dirs_exist_ok=True)
    for older in FrozenVersion.list_all(directory)[:-_VERSIONS_WITH_CODE]:
        older.code.unlink(missing_ok=True)
    print(f"froze {VERSION} in {version.path}")


if __name__ == "__main__":
    main()
