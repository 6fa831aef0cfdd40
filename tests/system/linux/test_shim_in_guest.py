"""The Linux initiator through a shim on the same host."""

from collections.abc import Iterator

import pytest

from tests.system.linux.linux_array import BLOCKS_4096, DATA, TARGET, UNITS, LinuxArray
from tests.system.linux.logins import describe_login
from tests.system.linux.shell import SHIM_PORTAL, Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux"), pytest.mark.asyncio(loop_scope="session")]


@pytest.fixture(autouse=True)
def _shim(shell: Shell, array: LinuxArray) -> Iterator[None]:
    with shell.shim():
        yield


async def test_discovery(shell: Shell) -> None:
    """through a shim in the guest: discovery"""
    assert shell(". discovery.sh") == f"{SHIM_PORTAL},1 {TARGET}\n"


@pytest.mark.parametrize("how", ["plain", "both digests", "CHAP and both digests", "mutual CHAP"])
async def test_login(shell: Shell, how: str) -> None:
    """through a shim in the guest: login"""
    shell(". login.sh", **describe_login(how))


@pytest.mark.parametrize("script", ["inquiry.sh", "reservation.sh", "reset.sh", "provisioning.sh"])
async def test_commands(shell: Shell, script: str) -> None:
    """through a shim in the guest: sg3-utils"""
    shell(f". {script}", LUNS=UNITS)


async def test_ext4_keeps_its_files(shell: Shell) -> None:
    """through a shim in the guest: ext4 with files, checksums and fsck"""
    where = {"LUN": BLOCKS_4096, "MARKER": "through a shim"}
    shell(". filesystem_write.sh", **where)
    shell(". filesystem_verify.sh", **where)


async def test_fio(shell: Shell) -> None:
    """through a shim in the guest: fio with verify"""
    shell(". fio.sh", LUN=DATA, SETTINGS="")
