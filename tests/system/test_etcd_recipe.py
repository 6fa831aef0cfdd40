"""The etcd recipe in ``running-two-sites.md``, with three members and two sites.

Loopback addresses replace those of the page, and each member has its own root for ``/etc`` and ``/var``. Instead of
``systemctl``, the test starts etcd as Debian's unit does: without arguments, and with ``/etc/default/etcd``.
"""

import secrets
import shlex
import ssl
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from storage_model.options.secret import Secret
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole
from target.replication.witness.etcd import Etcd
from target.replication.witness.member import Credentials
from target.replication.witness.store import StoreUnreachable, WitnessEndpoint
from target.testing.harness.processes import ROOT, ChildProcess, run_to_end
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSites
from tests.support.pages import find_section
from tests.support.witness_process import EtcdProcess
from tests.support.witnesses import enable_authentication

DEADLINE = 60.0
RECIPE = find_section("Use etcd as a redundant witness")


async def test_etcd_recipe_gives_a_witness_that_survives_the_loss_of_a_member(
    tmp_path: Path, require_root: None, require_tool: Callable[[str], str]
) -> None:
    etcd = require_tool("etcd")
    network = f"127.77.{secrets.randbelow(256)}."
    require_tool("openssl")
    blocks = [block.text.replace("192.0.2.", network) for block in RECIPE.blocks]
    certificates, member, witness_set = blocks[-3:]

    async def run(script: str) -> str:
        python = f"PYTHONPATH={ROOT} PAIRVOL_STATE_DIR={tmp_path / 'berlin'} {sys.executable}"
        start = f'cd {tmp_path}; systemctl() {{ :; }}; pairvol() {{ {python} -m target "$@"; }}'
        done = await run_to_end(["sh", "-ec", f"{start}\n{script}"], DEADLINE)
        assert done.status == 0, done
        return done.output

    async with AsyncExitStack() as stack:
        await run(certificates.replace("=IP:", "=IP:127.0.0.1,IP:"))  # the source address between members on loopback
        members = []
        for number in (11, 12, 13):
            root = tmp_path / str(number)
            (root / "etc/default").mkdir(parents=True)
            script = member.replace(f"ip={network}11", f"ip={network}{number}")
            await run(script.replace("/etc/", f"{root}/etc/").replace("/var/", f"{root}/var/"))
            settings = shlex.split((root / "etc/default/etcd").read_text())
            members.append(await ChildProcess.start("etcd", ["env", *settings, etcd], root))
            stack.push_async_callback(members[-1].kill)
        sites = await stack.enter_async_context(ManagedSites(tmp_path, has_witness=False))
        await sites.berlin.manage("volume add", name="db", size="1MiB", mode="active/active")
        await wait_until(lambda: all("serving client" in each.log.read_text() for each in members), within=DEADLINE)
        assert "protected: db" in await run(witness_set)

        without_certificate = Credentials(ssl.create_default_context(cafile=tmp_path / "ca.crt"))
        async with Etcd([WitnessEndpoint(f"{network}12", 2379, tls=True)], without_certificate) as stranger:
            with pytest.raises(StoreUnreachable, match="TLS failed"):
                await stranger.read("pairvol/")

        async def is_protected() -> bool:
            return (await sites.paris.status(0)).protection is Protection.PROTECTED

        async def has_taken_over() -> bool:
            return (await sites.paris.status(0)).role is PairRole.P_VOL

        await members[0].kill()
        await wait_until(lambda: f"{network}11:2379 has failed" in sites.paris.log, within=DEADLINE)
        await wait_until(is_protected, within=DEADLINE)
        await sites.berlin.kill()
        await wait_until(has_taken_over, within=DEADLINE)


async def test_etcd_with_accounts_accepts_the_certificate_of_the_recipe_and_explains_a_common_name(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    require_tool("etcd")
    require_tool("openssl")
    recipe = RECIPE.blocks[-3].text.replace("192.0.2.11", "127.0.0.1")
    named = "$new $signed -subj /CN=sites -keyout named.key -out named.crt"
    done = await run_to_end(["sh", "-ec", f"cd {tmp_path}\n{recipe}\n{named}"], DEADLINE)
    assert done.status == 0, done

    def present(name: str) -> Credentials:
        context = ssl.create_default_context(cafile=tmp_path / "ca.crt")
        context.load_cert_chain(tmp_path / f"{name}.crt", tmp_path / f"{name}.key")
        return Credentials(context, "pairvol", Secret(b"secret"))

    files = {"cert-file": "etcd.crt", "key-file": "etcd.key", "trusted-ca-file": "ca.crt"}
    options = (f"--{option}={tmp_path / file}" for option, file in files.items())
    async with EtcdProcess(tmp_path, *options, "--client-cert-auth", tls=True) as process:
        endpoint = WitnessEndpoint("127.0.0.1", process.port, tls=True)
        await enable_authentication(endpoint, present("sites").tls, "secret")
        async with Etcd([endpoint], present("sites")) as store:
            assert await store.compare_and_swap("pairvol/mark", None, "1") == "1"
        async with Etcd([endpoint], present("named")) as store:
            with pytest.raises(StoreUnreachable, match=r"CommonName of client .* has no common name"):
                await store.read("pairvol/mark")
