"""From three empty namespaces to an active/active volume with TLS and CHAP that a host writes, without an editor."""

import json
import shlex
from collections.abc import Callable
from contextlib import AsyncExitStack
from ipaddress import IPv4Address
from pathlib import Path

from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from tests.support.link_certificates import Authority
from tests.system.linux.guide_machines import GuideMachines
from tests.system.linux.network import Namespace

ADDRESSES = {"berlin": "192.0.2.1", "paris": "192.0.2.2", "witness": "192.0.2.9"}
WITNESS = f"https://{ADDRESSES['witness']}:2379"
HOST = "iqn.1993-08.org.debian:node1"
MAX_COMMANDS = 7


async def start_etcd(stack: AsyncExitStack, machine: Namespace, etcd: str, authority: Authority, folder: Path) -> None:
    """Start an etcd that serves only clients with a certificate."""
    files = authority.issue("etcd", IPv4Address(ADDRESSES["witness"]))
    options = [
        *(f"--data-dir={folder / 'etcd'}", f"--listen-client-urls={WITNESS}", f"--advertise-client-urls={WITNESS}"),
        *(f"--cert-file={files.certificate}", f"--key-file={files.private_key}"),
        *("--client-cert-auth", f"--trusted-ca-file={files.ca}"),
    ]
    process = await ChildProcess.start("etcd", machine.inside(etcd, *options), folder)
    stack.push_async_callback(process.kill)
    await wait_until(lambda: "serving client" in process.log.read_text(), within=120, what="etcd")


def qemu_io(program: str, host: dict, site: str, command: str) -> list[str]:
    """Return the command line for the first volume at ``site``. ``host`` is the result of ``pairvol host add``."""
    (paths,) = (each for each in host["sites"] if each["site"] == site)
    image = (
        f"driver=iscsi,transport=tcp,portal={ADDRESSES[site]},target={paths['target']},lun={paths['volumes'][0]['lun']},"
        f"initiator-name={HOST},user={host['chap']['user']},password-secret=chap"
    )
    return [program, f"--object=secret,id=chap,data={host['chap']['secret']}", "--image-opts", image, "-c", command]


async def test_seven_commands_suffice_for_a_protected_volume(
    tmp_path: Path, require_root: None, require_tool: Callable[[str], str]
) -> None:
    authority = Authority(tmp_path)
    entered: list[str] = []
    client = authority.issue("client", None)
    qemu = require_tool("qemu-io")

    async def enter(site: str, *words: str) -> str:
        entered.append(f"{site}$ {' '.join(words)}")
        if site == "witness":
            return await machines.network.run(*words)
        status, output = await machines.arrays[site].run(shlex.join(words))
        assert status == 0, f"{entered[-1]}: {output}"
        return output

    async with AsyncExitStack() as stack:
        machines = GuideMachines(tmp_path, stack)
        await machines.start_network({site: ADDRESSES[site] for site in ("berlin", "paris")})
        await machines.network.run("ip", "address", "add", f"{ADDRESSES['witness']}/24", "dev", "br0")
        await start_etcd(stack, machines.network, require_tool("etcd"), authority, tmp_path)

        token = (await enter("berlin", "pairvol", "init", "berlin", "--address", ADDRESSES["berlin"])).split()[-1]
        await enter("paris", "pairvol", "join", "paris", "--address", ADDRESSES["paris"], token)
        for machine in machines.arrays.values():
            await machine.array.start()
        await wait_until(lambda: " is up" in machines.arrays["paris"].array.log, within=120, what="the link")
        tls = f"--ca={client.ca}", f"--certificate={client.certificate}", f"--private-key={client.private_key}"
        await enter("berlin", "pairvol", "witness", "set", WITNESS, *tls)
        await enter("berlin", *"pairvol volume add db 100G --active-active --group shop".split())
        host = json.loads(await enter("paris", *f"pairvol host add {HOST} --near berlin --volume db --json".split()))
        await enter("witness", *qemu_io(qemu, host, "berlin", "write -P 0x5a 0 1M"))
        print(*entered, f"{len(entered)} commands", sep="\n")
        assert len(entered) <= MAX_COMMANDS

        await machines.network.run(*qemu_io(qemu, host, "paris", "read -P 0x5a 0 1M"))
        host["chap"]["secret"] = "not the right one"
        await machines.network.run(*qemu_io(qemu, host, "paris", "read 0 1M"), status=1)
        await enter("paris", "pairvol", "pair", "wait", "shop", "protected", "-t", "60")
        assert "reconnected to berlin with TLS" in await enter("paris", "pairvol", "site", "reconnect")
