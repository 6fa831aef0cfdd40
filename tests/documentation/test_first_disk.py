"""The section "One disk with open-iscsi", with a Linux host. The array runs on a loopback port, without systemd."""

import asyncio
import re
import shlex

import pytest

from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import free_port
from tests.support.managed_sites import run_module
from tests.support.page_commands import list_commands

pytestmark = pytest.mark.system

_SHOWN_PORTAL = "192.0.2.1:3260"
_DISK = "/dev/disk/by-path/*example:disks-lun-0"


@pytest.fixture
async def array(tmp_path):
    array = ArrayProgram(tmp_path, f"--state-dir={tmp_path / 'state'}", name="berlin")
    yield array
    await array.stop()


async def test_disk_with_chap_returns_after_a_power_loss_of_both_machines(array, linux_host):
    host = linux_host("node1")
    port = free_port()
    portal = f"127.0.0.1:{port}"
    host.allow(portal)

    async def at_host(command, **options):
        return await asyncio.to_thread(host.run, command, **options)

    async def at_berlin(command):
        words = [*shlex.split(command)[1:], *array.arguments]
        if "--systemd" not in words:
            return await run_module("target", *words)
        words.remove("--systemd")
        result = await run_module("target", *words, f"--iscsi-port={port}", f"--link-port={free_port()}")
        await array.start()
        return result

    await at_host("echo InitiatorName=iqn.1993-08.org.debian:node1 >/etc/iscsi/initiatorname.iscsi")
    await at_host("systemctl restart iscsid")
    secret = ""
    for command in list_commands("One disk with open-iscsi"):
        text = command.text.replace(_SHOWN_PORTAL, portal).replace("192.0.2.1", "127.0.0.1")
        if command.machine == "berlin":
            result = await at_berlin(text)
            command.check(result.status, result.output + result.error)
            secret = "".join(re.findall(r"CHAP secret: (\S+)", result.output))
            continue
        if "SECRET" in text:
            assert "authorization failure" in (await at_host("iscsiadm -m node --login", check=False)).stderr
        done = await at_host(text.replace("SECRET", secret), check=False)
        command.check(done.returncode, (done.stdout + done.stderr).replace(portal, _SHOWN_PORTAL))
    await at_host("echo hello >/mnt/file; sync /mnt/file")

    await asyncio.to_thread(host.power_off)
    await array.kill()
    await array.start()
    host.power_on()

    await asyncio.to_thread(host.wait_until, f"mount {_DISK} /mnt")
    assert (await at_host("cat /mnt/file")).stdout == "hello\n"
