"""Freeze the formats and sample state of the coming release: ``python -m tests.upgrade.freeze``.

Run it once, when the release is prepared. A second run replaces the result of the first.
"""

import argparse
import asyncio
import datetime
import itertools
import json
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
from cryptography.hazmat.primitives.asymmetric import ec

from storage_model.process.version import VERSION
from target.backup.vault import settings as vault_settings
from target.management.setup import commands, witness_service
from target.management.setup.witness_access import resolve_token
from target.network import certificates
from tests.support.hosts import GOOD, VOLUME_BYTES
from tests.upgrade.formats import NUMBERS, describe_formats, find_changes
from tests.upgrade.frozen import (
    ACTIVE_ACTIVE,
    ACTIVE_PASSIVE,
    CACHED,
    CHAP,
    CHAP_HOST,
    CHAP_SECRET,
    COMING_VERSION,
    PREVIOUS_VERSION,
    QUORUM,
    WITNESS_PORT,
    Expected,
    FrozenVersion,
    UpgradeSites,
    installation_in,
    run_tar,
)
from tests.upgrade.frozen_backups import populate_backups, source_and_vault

TAR_OPTIONS = "--create", "--gzip", "--sparse", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"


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
        f"volume add cached 1M --lun {CACHED} --active-passive --write-cache on",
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
    async with installation_in(scratch) as sites:
        with _generating_test_keys():
            await _set_up(sites)
        expected = await _populate(sites)
    run_tar(scratch, *TAR_OPTIONS, "--file", version.state, "berlin", "paris", "witness")
    version.expectations.write_text(msgspec.json.format(expected.encode(), indent=0) + "\n")
    record_formats(version)
    await _freeze_backups(version, scratch)


async def _freeze_backups(version: FrozenVersion, scratch: Path) -> None:
    async with source_and_vault(scratch) as (rome, oslo):
        with _generating_test_keys():
            await populate_backups(rome, oslo)
    run_tar(scratch, *TAR_OPTIONS, "--file", version.backups, "rome", "oslo")


def is_frozen(version: FrozenVersion) -> bool:
    """Return whether ``version`` exists and describes all formats of this checkout, including compatible additions."""
    return version.formats.exists() and version.formats.read_text() == _render_formats() and version.numbers == NUMBERS


def record_formats(version: FrozenVersion) -> None:
    """Write the formats of this checkout, and their numbers, to the directory of ``version``."""
    version.formats.write_text(_render_formats())
    version.numbers_file.write_text(json.dumps(NUMBERS) + "\n")


def check_numbers(previous: FrozenVersion) -> None:
    """Exit if a format has changed incompatibly since ``previous``, but has kept its number."""
    frozen = previous.formats.read_text().splitlines()
    for area, number in previous.numbers.items():
        if number == NUMBERS[area] and find_changes(frozen, describe_formats(), area):
            sys.exit(f"incompatible change of {area}; raise its format number")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.freeze", description=__doc__)
    parser.add_argument("--into", type=Path, default=COMING_VERSION.path, help="default: %(default)s")
    parser.add_argument("--check", action="store_true", help="change nothing, and exit with 1 unless all is frozen")
    options = parser.parse_args()

    version = FrozenVersion(options.into)
    if options.check:
        sys.exit(0 if is_frozen(version) else 1)

    check_numbers(PREVIOUS_VERSION)
    with TemporaryDirectory() as scratch:
        (made := Path(scratch, "frozen")).mkdir()
        asyncio.run(_freeze(FrozenVersion(made), Path(scratch)))
        shutil.copytree(made, version.path, dirs_exist_ok=True)
    print(f"froze {VERSION} in {version.path}")


if __name__ == "__main__":
    main()
