"""Write the two-site samples of the releases with drop-ins: ``python -m tests.upgrade.writers.managed_sites RELEASE``.

The release's own commands build the installations of ``tests.upgrade.frozen`` and ``tests.upgrade.frozen_backups``.
Unlike in the samples of ``tests.upgrade.freeze``, berlin has a local volume, and has taken over from a killed paris.
"""

import argparse
import asyncio
import json
import shlex
import shutil
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from target.testing.harness.waiting import wait_until
from tests.support.backups import RARELY
from tests.support.cdbs import write_cdb
from tests.support.hosts import GOOD, REGION_BYTES, VOLUME_BYTES, Host
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite
from tests.upgrade.freeze import TAR_OPTIONS
from tests.upgrade.frozen import (
    ACTIVE_ACTIVE,
    ACTIVE_PASSIVE,
    CHAP,
    CHAP_HOST,
    CHAP_SECRET,
    LOCAL,
    QUORUM,
    WITNESS_PORT,
    Expected,
    FrozenVersion,
    UpgradeSites,
    installation_in,
    run_tar,
)
from tests.upgrade.frozen_backups import FIRST, SECOND, source_and_vault
from tests.upgrade.history import export_release

_SCRATCH = Path("/tmp/pairvol-sample")

_RUN_WITH_TEST_KEYS = f"""
import datetime, runpy, secrets, sys
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

key, module = int(sys.argv.pop(1)), sys.argv.pop(1)
ec.generate_private_key = lambda curve: ec.derive_private_key(key, curve)
set_expiry = x509.CertificateBuilder.not_valid_after
x509.CertificateBuilder.not_valid_after = lambda self, _: set_expiry(self, datetime.datetime(2926, 1, 1))
secrets.token_urlsafe = lambda _: {CHAP_SECRET!r}
runpy.run_module(module, run_name="__main__", alter_sys=True)
"""
"""A script that runs a module with a given private key, known passwords, and certificates that last for 900 years."""
_KEYS = {"witness": 1, "berlin": 2, "paris": 3, "rome": 1, "oslo": 2}


@dataclass(frozen=True)
class _Dialect:
    """The programs and the words of a release. A program is a module and its first arguments."""

    setup: str
    array: str
    management: str
    witness: str
    active_active: str
    active_passive: str
    split: str
    has_catalog: bool
    """True if the release also has the built-in witness, schedules, vaults and hosts with a chosen CHAP account."""


_DIALECTS = {
    "2026-12-26": _Dialect(
        setup="target.cli",
        array="target",
        management="initiator_shim.pairctl",
        witness=f"target.witness.embedded --listen 127.0.0.1:{WITNESS_PORT} --data-dir",
        active_active="--stretched",
        active_passive="--replicated",
        split="split",
        has_catalog=False,
    ),
    "2026-12-29": _Dialect(
        setup="target",
        array="target serve",
        management="target",
        witness=f"target witness serve --address 127.0.0.1 --port {WITNESS_PORT} --state-dir",
        active_active="--active-active",
        active_passive="--active-passive",
        split="pair split",
        has_catalog=True,
    ),
}


def _build_command(machine: str, line: str) -> list[str]:
    return [sys.executable, "-u", "-c", _RUN_WITH_TEST_KEYS, str(_KEYS[machine]), *shlex.split(line)]


class _Release:
    """The programs of a release, whose packages are in ``code``."""

    def __init__(self, name: str, code: Path) -> None:
        self.name = name
        self.dialect = _DIALECTS[name]
        self.code = code

    def _run(self, site: ManagedSite, line: str) -> str:
        return subprocess.check_output(
            _build_command(site.site, line), cwd=self.code, text=True, timeout=TIMEOUT_SECONDS
        )

    async def manage(self, site: ManagedSite, line: str) -> str:
        """Run a management command, which must succeed, and return its output."""
        return await asyncio.to_thread(self._run, site, f"{self.dialect.management} {line} -a {site.state}")

    async def set_up(self, site: ManagedSite, verb: str, arguments: str = "") -> None:
        """Run ``init`` or ``join``, and start the array."""
        ports = f"--iscsi-port {site.options.iscsi_port} --link-port {site.options.link_port}"
        own = f"{site.site} --address 127.0.0.1 {ports} --state-dir {site.state} --json"
        site.settings = json.loads(self._run(site, f"{self.dialect.setup} {verb} {own} {arguments}"))
        site.root = self.code
        site.installed_command = _build_command(site.site, self.dialect.array)
        await site.start()

    def find_witness(self, sites: UpgradeSites) -> str:
        """Return the value of ``init --witness``."""
        if not self.dialect.has_catalog:
            return sites.witness.direct_url
        output = self._run(sites.berlin, f"target witness token --state-dir {sites.witness.state}")
        return next(word for word in output.split() if word.startswith("pw1"))

    async def until_healthy(self, site: ManagedSite) -> None:
        await wait_until(
            lambda: self.manage(site, "health"), within=TIMEOUT_SECONDS, retry_on=(subprocess.CalledProcessError,)
        )


async def _write(sites: UpgradeSites, lun: int, regions: range, label: str) -> None:
    async def is_written() -> bool:
        return await sites.node.write(sites.berlin, lun, regions, label) == GOOD

    await wait_until(is_written, within=TIMEOUT_SECONDS, what=label)


async def _add_volumes_and_hosts(release: _Release, sites: UpgradeSites) -> None:
    dialect = release.dialect
    await release.until_healthy(sites.berlin)

    # With the P-VOL at paris, the takeover of berlin changes the roles.
    await release.manage(sites.paris, f"volume add aa {VOLUME_BYTES} --lun {ACTIVE_ACTIVE} {dialect.active_active}")
    lines = [
        f"volume add ap {VOLUME_BYTES} --lun {ACTIVE_PASSIVE} {dialect.active_passive}",
        f"volume add quorum 1M --lun {QUORUM} --quorum {dialect.active_passive}",
        f"volume add local {VOLUME_BYTES} --lun {LOCAL}",
        f"host add {sites.node.iqn} --volume aa ap local --no-chap",
    ]
    if dialect.has_catalog:
        (secret := sites.directory / "chap-secret").write_text(CHAP_SECRET)
        secret.chmod(0o600)
        lines.append(f"host add {CHAP_HOST} --volume ap --chap-user {CHAP.user} --chap-secret-file {secret}")
        lines.append(f"snapshot schedule ap --every {RARELY} --keep 2")
    else:
        lines.append(f"host add {CHAP_HOST} --volume ap")
    for line in lines:
        await release.manage(sites.berlin, line)
    await release.until_healthy(sites.berlin)


async def _populate(release: _Release, sites: UpgradeSites) -> Expected:
    berlin, paris = sites.both
    assert await sites.node.reserve(berlin, ACTIVE_ACTIVE) == GOOD
    await sites.node.reserve(paris, ACTIVE_ACTIVE)  # only registers the second path
    await _write(sites, LOCAL, range(2), "local")
    await _write(sites, ACTIVE_ACTIVE, range(3), "aa before the snapshot")
    await _write(sites, ACTIVE_PASSIVE, range(3), "ap before the split")
    await release.manage(berlin, "snapshot create aa kept")
    snapshot = await sites.observe(berlin, ACTIVE_ACTIVE)
    await _write(sites, ACTIVE_ACTIVE, range(2, 5), "aa after the snapshot")
    await release.until_healthy(berlin)
    await release.manage(berlin, f"{release.dialect.split} quorum")  # these releases did not arm a new quorum disk
    await release.manage(berlin, f"{release.dialect.split} ap")
    await _write(sites, ACTIVE_PASSIVE, range(2, 5), "ap only at berlin")
    reservation = (await sites.observe(paris, ACTIVE_ACTIVE)).reservation

    await paris.kill()
    await _write(sites, ACTIVE_ACTIVE, range(4, 7), "aa only at berlin")
    views = {lun: await sites.observe(berlin, lun) for lun in (ACTIVE_ACTIVE, ACTIVE_PASSIVE)}
    return Expected(
        release.name,
        {site.site: site.iqn for site in sites.both},
        {
            "berlin": views | {LOCAL: await sites.observe(berlin, LOCAL)},
            "paris": views | {ACTIVE_ACTIVE: replace(views[ACTIVE_ACTIVE], reservation=reservation)},
        },
        snapshot.regions,
        dirty_bytes=3 * REGION_BYTES,
        chap_user=CHAP.user if release.dialect.has_catalog else CHAP_HOST,
        is_witness_insecure=not release.dialect.has_catalog,
    )


async def _write_state(release: _Release, version: FrozenVersion) -> None:
    command = _build_command("witness", f"{release.dialect.witness} {_SCRATCH / 'witness'}")
    async with installation_in(_SCRATCH) as sites:
        with subprocess.Popen(command, cwd=release.code, stdout=subprocess.PIPE, text=True) as witness:
            try:
                witness.stdout.readline()  # it is listening
                await release.set_up(sites.berlin, "init", f"--witness {release.find_witness(sites)}")
                await release.set_up(sites.paris, "join", sites.berlin.settings["token"])
                await _add_volumes_and_hosts(release, sites)
                expected = await _populate(release, sites)
                await sites.stop()
            finally:
                witness.terminate()
    run_tar(_SCRATCH, *TAR_OPTIONS, "--file", version.state, "berlin", "paris", "witness")
    version.expectations.write_text(msgspec.json.format(expected.encode(), indent=0) + "\n")


async def _write_backups(release: _Release, version: FrozenVersion) -> None:
    async def write(data: bytes) -> None:
        assert (await host.send(rome, 0, write_cdb(0, len(data) // 512, fua=True), data))[0] == GOOD

    async def has_run(command: str) -> bool:
        return bool(json.loads(await release.manage(rome, f"{command} --json"))["schedules"][0]["newest_at"])

    host = Host("node")
    async with source_and_vault(_SCRATCH) as (rome, oslo):
        await release.set_up(oslo, "init", f"--vault --vault-port {WITNESS_PORT} --keep 400s")
        await release.set_up(rome, "init")
        await release.manage(rome, f"volume add db {len(FIRST)} --lun 0")
        await release.manage(rome, f"host add {host.iqn} --volume db --no-chap")
        await write(FIRST)
        await release.manage(rome, f"snapshot schedule db --every {RARELY} --keep 2")
        await wait_until(lambda: has_run("snapshot schedule"), within=TIMEOUT_SECONDS, what="the scheduled snapshot")
        await release.manage(rome, f"backup add db {oslo.settings['vault_token']} --every {RARELY}")
        await wait_until(lambda: has_run("backup list"), within=TIMEOUT_SECONDS, what="the first recovery point")
        await write(SECOND)
        await release.manage(rome, "backup run db")
        await host.log_out()
    run_tar(_SCRATCH, *TAR_OPTIONS, "--file", version.backups, "rome", "oslo")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.writers.managed_sites", description=__doc__)
    parser.add_argument("release", choices=_DIALECTS)
    name = parser.parse_args().release

    version = FrozenVersion.of(name)
    version.path.mkdir(exist_ok=True)
    _SCRATCH.mkdir()
    (code := _SCRATCH / "code").mkdir()
    release = _Release(name, export_release(name, code))
    asyncio.run(_write_state(release, version))
    if release.dialect.has_catalog:
        asyncio.run(_write_backups(release, version))
    shutil.rmtree(_SCRATCH)  # after a failure, it stays for its logs


if __name__ == "__main__":
    main()
