"""Let the commands of a release write the samples of ``tests.upgrade.standalone_samples``.

Run ``scripts/ceph python -m tests.upgrade.writers.standalone_samples RELEASE``. Only Ceph's sample needs that prefix.
"""

import argparse
import asyncio
import base64
import json
import re
import shutil
import ssl
import struct
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.login import LoginParameters
from initiator_shim.initiator.transport import IscsiSession, discover
from storage_model.nexus import ITNexus
from storage_model.options.token import WitnessToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.process.version import RELEASE
from target.management.setup.witness_access import resolve_token
from target.testing.harness.processes import ROOT, free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.upgrade.freeze import TAR_OPTIONS
from tests.upgrade.frozen import run_tar
from tests.upgrade.history import export_release
from tests.upgrade.standalone_samples import (
    EMBEDDED_WITNESS,
    HOLDER,
    PATTERN,
    POINTS,
    RESERVATION_KEYS,
    RETENTION,
    RETIRED,
    UNNUMBERED_VAULT,
    UNRELEASED,
    WITNESS_KEYS,
    Sample,
)

_LOOPBACK = "127.0.0.1"
_WITH_TEST_KEYS = """
import datetime, runpy, secrets
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

ec.generate_private_key = lambda curve: ec.derive_private_key(1, curve)
secrets.token_bytes = lambda size: b"test-only".ljust(size)[:size]
set_expiry = x509.CertificateBuilder.not_valid_after
x509.CertificateBuilder.not_valid_after = lambda builder, _: set_expiry(builder, datetime.datetime(2900, 1, 1))
runpy.run_module("target", run_name="__main__", alter_sys=True)
"""
"""The ``pairvol`` command, with keys that are no secret, and with certificates that do not expire."""


class Release:
    """The programs of the release ``name``, whose packages are in ``code``."""

    def __init__(self, name: str, code: Path) -> None:
        self.name = name
        self._code = code

    def run(self, *arguments: object, program: tuple[str, str] = ("-m", "target"), status: int = 0) -> str:
        command = [sys.executable, *program, *map(str, arguments)]
        done = subprocess.run(command, cwd=self._code, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
        assert done.returncode == status, done
        return done.stdout

    @contextmanager
    def serving(
        self, *arguments: object, program: tuple[str, str] = ("-m", "target"), ready: str = "ready"
    ) -> Iterator[subprocess.Popen[str]]:
        """Yield a server once it has printed ``ready``, and stop it afterwards."""
        command = [sys.executable, "-u", *program, *map(str, arguments)]
        with (
            NamedTemporaryFile() as log,
            subprocess.Popen(command, cwd=self._code, stdout=log, stderr=log, text=True) as server,
        ):
            try:
                _wait_for(lambda: server.poll() is not None or re.search(rf"\b{ready}\b", Path(log.name).read_text()))
                assert server.returncode is None, Path(log.name).read_text()
                yield server
            finally:
                server.terminate()

    def serving_array(self, *options: object):
        has_subcommands = Sample.VAULT.is_written_by(self.name)
        return self.serving(*["serve"] * has_subcommands, *options)


def send(port: int, nexus: ITNexus, lun: int, *commands: tuple[bytes, bytes, int]) -> list[bytes]:
    """Execute each (CDB, data, allocation length), which must succeed, and return the data of the replies."""

    async def execute_all() -> list[bytes]:
        ((target, _),) = await discover(_LOOPBACK, port, nexus.initiator_name)
        login = LoginParameters(nexus.initiator_name, nexus.isid, target)
        session = await IscsiSession.open(_LOOPBACK, port, login, TIMEOUT_SECONDS)
        try:
            outcomes = [await execute_with_ua_retry(session, lun, *each, TIMEOUT_SECONDS) for each in commands]
        finally:
            await session.logout()
        assert not any(each.status for each in outcomes), outcomes
        return [bytes(each.data_in) for each in outcomes]

    return asyncio.run(execute_all())


def _find_token(output: str, prefix: str) -> str:
    return re.search(rf"\b{prefix}[a-z2-7]{{32,}}", output)[0]


def _wait_for(find: Callable[[], object]) -> None:
    asyncio.run(wait_until(find, within=TIMEOUT_SECONDS, interval=0.5, retry_on=AssertionError))


def _pack(scratch: Path, token: str, destination: Path, *paths: str) -> None:
    (scratch / "token").write_text(token)
    run_tar(scratch, *TAR_OPTIONS, "--file", destination, "token", *paths)


def write_vault(release: Release, scratch: Path, destination: Path) -> None:
    vault, rome, milan = (scratch / each for each in ("state", "rome", "milan"))
    port = free_port()

    def locate(state: Path, iscsi_port: int) -> tuple[object, ...]:
        return "--state-dir", state, "--address", _LOOPBACK, "--iscsi-port", iscsi_port, "--link-port", free_port()

    def list_labels(backup: str) -> list[str]:
        output = release.run("backup", "list", backup, "--json", "--state-dir", rome)
        return re.findall(r'"point": *"([^"]+)"', output)

    options = *locate(vault, free_port()), "--vault", "--vault-port", free_port(), "--keep", RETENTION
    token = _find_token(release.run("init", "oslo", *options, program=("-c", _WITH_TEST_KEYS)), "pb1")
    join_token = _find_token(release.run("init", "rome", *locate(rome, port)), "pv1")

    with ExitStack() as servers:
        for state in (vault, rome):
            servers.enter_context(release.serving_array("--state-dir", state))
        # In the oldest release with a vault, only replicated volumes can form a group.
        release.run("join", "milan", *locate(milan, free_port()), join_token)
        servers.enter_context(release.serving_array("--state-dir", milan))
        needs_link = "volume", "add", "db", "1M", "--active-passive", "--dry-run", "--state-dir", rome
        _wait_for(lambda: release.run(*needs_link))

        luns = {"db": 0, "log": 1, "mail": 2}
        for backup, points in POINTS.items():
            for index, volumes in enumerate(points):
                for name, data in volumes.items():
                    if index == 0:
                        mode = ("--local",) if name == backup else ("--active-passive", "--group", backup)
                        release.run("volume", "add", name, len(data), "--lun", luns[name], *mode, "--state-dir", rome)
                        host = HOLDER.initiator_name, "--volume", name, "--no-chap"
                        release.run("host", "add", *host, "--state-dir", rome)
                    elif len(data) > len(points[0][name]):
                        release.run("volume", "grow", name, len(data), "--state-dir", rome)
                    _write_volume(port, luns[name], data)

                arguments = ("run", backup) if index else ("add", backup, token, "--every", "1d")
                release.run("backup", *arguments, "--state-dir", rome)
                _wait_for(lambda backup=backup, index=index: len(set(list_labels(backup))) > index)
                next_second = time.time() + 1  # the retention keeps one point per second
                _wait_for(lambda due=next_second: time.time() > due)

        first = min(list_labels("shop"))
        if release.name == UNNUMBERED_VAULT:
            release.run("host", "add", HOLDER.initiator_name, "--no-chap", "--state-dir", vault)
            release.run("snapshot", "export", "shop", first, "--host", HOLDER.initiator_name, "--state-dir", vault)
        else:
            release.run("backup", "hold", "shop", first, "--state-dir", vault)
        release.run("backup", "promote", RETIRED, "latest", "--force", "--state-dir", vault)

        if release.name != UNNUMBERED_VAULT:
            with next(vault.glob(f"vault/{RETIRED}/packs/*.data")).open("r+b") as pack:
                pack.seek(REGION_BYTES)
                pack.write(b"damage")
            release.run("backup", "verify", RETIRED, "--state-dir", vault, status=1)

    parts = ["state"] if release.name == UNNUMBERED_VAULT else ["state/vault", "state/secrets"]
    _pack(scratch, token, destination, *parts)


def _write_volume(port: int, lun: int, data: bytes) -> None:
    pieces = ((at, data[at : at + REGION_BYTES]) for at in range(0, len(data), REGION_BYTES))
    send(port, HOLDER, lun, *((write_cdb(at // 512, len(piece) // 512), piece, 0) for at, piece in pieces))


def write_witness(release: Release, scratch: Path, destination: Path) -> None:
    state = scratch / "state"
    port = free_port()

    def post(url: str, path: str, request: dict, tls: ssl.SSLContext | None = None, **headers: str) -> dict:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
        opener.addheaders = list(headers.items())
        with opener.open(f"{url}/v3/{path}", json.dumps(request).encode()) as reply:
            return json.load(reply)

    def put_keys(url: str, tls: ssl.SSLContext | None = None, **headers: str) -> None:
        for entry in WITNESS_KEYS.items():
            key, value = (base64.b64encode(each.encode()).decode() for each in entry)
            post(url, "kv/put", {"key": key, "value": value}, tls, **headers)

    if release.name == EMBEDDED_WITNESS:
        token = ""
        options = "--listen", f"{_LOOPBACK}:{port}", "--data-dir", state
        with release.serving(*options, program=("-m", "target.witness.embedded")):
            put_keys(f"http://{_LOOPBACK}:{port}")
    else:
        options = "--address", _LOOPBACK, "--port", port, "--state-dir", state
        with release.serving("witness", "serve", *options, program=("-c", _WITH_TEST_KEYS), ready="listening"):
            token = _find_token(release.run("witness", "token", "--state-dir", state), "pw1")
            settings = resolve_token(WitnessToken.decode(token))
            (url,) = settings.endpoints
            tls = ssl.create_default_context(cadata=settings.ca)
            login = post(url, "auth/authenticate", {"name": settings.user, "password": settings.password}, tls)
            put_keys(url, tls, Authorization=login["token"])
    _pack(scratch, token, destination, "state")


def write_profile(release: Release, scratch: Path, destination: Path) -> None:
    port = free_port()
    with release.serving_array("--portal", f"{_LOOPBACK}:{port}", "--volume", "16MiB,emulate=lio"):
        ((target, _),) = asyncio.run(discover(_LOOPBACK, port))
        destination.write_text(release.run("capture", f"iscsi://{_LOOPBACK}:{port}/{target}/0"))


def reserve(port: int) -> None:
    """Register both hosts with APTPL, and let the holder reserve LUN 0 with WRITE EXCLUSIVE, REGISTRANTS ONLY."""
    for nexus, key in RESERVATION_KEYS.items():
        send(port, nexus, 0, (bytes.fromhex("5f 00 00 0000 00000018 00"), struct.pack(">QQ4xB3x", 0, key, 1), 0))
    parameters = struct.pack(">Q16x", RESERVATION_KEYS[HOLDER])
    send(port, HOLDER, 0, (bytes.fromhex("5f 01 05 0000 00000018 00"), parameters, 0))


def write_ceph(release: Release, scratch: Path, destination: Path) -> None:
    def run(*command: str) -> bytes:
        return subprocess.check_output(command, timeout=TIMEOUT_SECONDS)

    image = f"rbd/sample-{time.time_ns()}"
    run("rbd", "create", "--size", "4G", image)
    port = free_port()
    options = "--portal", f"{_LOOPBACK}:{port}", "--volume", f"rbd={image}", "--state-dir", scratch / "state"
    with release.serving_array(*options) as gateway:
        reserve(port)
        # Set D_SENSE in the Control mode page, and start to overwrite the image.
        (reply,) = send(port, HOLDER, 0, (bytes.fromhex("1a 08 0a 00 ff 00"), b"", 255))
        page = bytes(4) + bytes([reply[4] & 0x3F, reply[5], reply[6] | 0x04]) + reply[7:]
        select = bytes.fromhex(f"15 10 0000 {len(page):02x} 00"), page, 0
        sanitize = bytes.fromhex("48 81 0000000000 0008 00"), struct.pack(">BxH", 1, len(PATTERN)) + PATTERN, 0
        send(port, HOLDER, 0, select, sanitize)
        gateway.kill()

    image_id = json.loads(run("rbd", "info", "--format", "json", image))["id"]
    omap = {}
    for key in run("rados", "-p", "rbd", "listomapkeys", f"pairvol.{image_id}").decode().split():
        run("rados", "-p", "rbd", "getomapval", f"pairvol.{image_id}", key, str(scratch / "value"))
        omap[key] = (scratch / "value").read_text()
    destination.write_text(json.dumps(omap, indent=2) + "\n")


_WRITERS = {
    Sample.VAULT: write_vault,
    Sample.WITNESS: write_witness,
    Sample.PROFILE: write_profile,
    Sample.CEPH: write_ceph,
}


def main() -> None:
    kinds = {each.name.lower(): each for each in Sample}
    parser = argparse.ArgumentParser(prog="python -m tests.upgrade.writers.standalone_samples", description=__doc__)
    parser.add_argument(
        "release", help=f"a name in tests.upgrade.history, or {UNRELEASED} or {RELEASE} for this checkout"
    )
    parser.add_argument("--only", nargs="+", choices=kinds, default=list(kinds))
    options = parser.parse_args()

    with TemporaryDirectory() as code:
        is_coming = options.release in (UNRELEASED, RELEASE)
        release = Release(options.release, ROOT if is_coming else export_release(options.release, Path(code)))
        for sample in (kinds[each] for each in options.only if kinds[each].is_written_by(release.name)):
            destination = sample.locate(release.name)
            with TemporaryDirectory() as scratch:
                _WRITERS[sample](release, Path(scratch), written := Path(scratch, sample.value))
                destination.parent.mkdir(exist_ok=True)
                shutil.copyfile(written, destination)
            print(f"wrote {destination}")


if __name__ == "__main__":
    main()
