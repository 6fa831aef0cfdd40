"""Failover of an active/passive pair under a host that has a dm-multipath path to each array."""

import pytest
import pytest_asyncio

from target.management.pair_control.takeover import TakeoverResult
from tests.system.linux.linux_pair import DATA_PAIR, LinuxPair
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux"), pytest.mark.asyncio(loop_scope="session")]

TWO_PATHS = """
log_in_to_both_sites
# Reinstate responsive paths, as multipathd would. Both paths respond here.
while sleep 0.5; do
    for number in "${numbers[@]}"; do dmsetup message both 0 "reinstate_path $number"; done
done &
"""


@pytest_asyncio.fixture(loop_scope="session")
async def shell(pair: LinuxPair, new_shell) -> Shell:
    """A host that can reach both replicas of the data pair, whose P-VOL is at site 0."""
    await pair.cli(0, "cci", "paircreate", DATA_PAIR)
    await pair.both_wait("in-sync", DATA_PAIR)
    shell = new_shell()
    for site in (0, 1):
        pair.offer(shell, site, f"_{site}")
    return shell


async def test_p_vol_moves_under_io(shell: Shell, pair: LinuxPair) -> None:
    """dm-multipath over both arrays, roles swapped twice under I/O: no error in the file system or fio"""
    shell(TWO_PATHS)
    with shell.load("/dev/mapper/both"):
        for site in (1, 0):
            await pair.cli(site, "cci", "horctakeover", DATA_PAIR, status=TakeoverResult.SWAP)
            await pair.both_wait("in-sync", DATA_PAIR)
            shell.wait_for_passes()


async def test_array_lost_under_io(shell: Shell, pair: LinuxPair) -> None:
    """dm-multipath, the P-VOL's array killed: I/O waits for the forced takeover and resumes without an error"""
    shell(TWO_PATHS)
    with shell.load("/dev/mapper/both"):
        await pair.a.kill()
        force = "--force", "--yes-i-know", DATA_PAIR
        await pair.cli(1, "cci", "horctakeover", DATA_PAIR, *force, status=TakeoverResult.SVOL)
        shell.wait_for_passes()


async def test_io_fails_when_no_path_is_usable(shell: Shell, pair: LinuxPair) -> None:
    """dm-multipath, the P-VOL's array killed, no takeover: the S-VOL is NOT READY; I/O fails after no_path_retry 3"""
    script = shell.start(". path_given_up.sh")
    shell("until_true test -e /run/written")
    await pair.a.kill()
    shell("touch /run/site-lost")
    script.result()
