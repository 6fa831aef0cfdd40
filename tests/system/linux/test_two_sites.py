"""Quorum disk arbitration between two Linux guests, each with its own shim and array."""

from contextlib import ExitStack

import pytest

from tests.system.linux.linux_pair import PAIR, LinuxPair
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux"), pytest.mark.asyncio(loop_scope="session")]

RACES = 20
RESERVE, RELEASE = "16", "17"
GOOD, CONFLICT = 0, 24
"""Exit statuses of sg_raw."""
SEND = """
for _ in 1 2 3 4 5; do
    status=0
    sg_raw $disk $CODE 00 00 00 00 00 >&2 || status=$?
    [ $status = 6 ] || break # a unit attention
done
echo $status
"""


async def arm(pair: LinuxPair) -> None:
    """Create and split the quorum pair, so that the first RESERVE wins."""
    await pair.cli(0, "cci", "paircreate", PAIR)
    await pair.both_wait("in-sync")
    await pair.cli(0, "cci", "pairsplit", PAIR)


async def test_reserve_race_has_exactly_one_winner(pair: LinuxPair, shell: Shell, new_shell) -> None:
    """RESERVE by two guests through two shims to two arrays, 20 times: one GOOD, one RESERVATION CONFLICT"""
    await arm(pair)
    hosts = shell, new_shell()
    with ExitStack() as stack:
        for site, host in enumerate(hosts):
            pair.offer(host, site)
            stack.enter_context(host.shim())
            host.variables["disk"] = host("login plain >&2; disk_of plain 0").strip()

        for _ in range(RACES):
            commands = [host.start(SEND, CODE=RESERVE) for host in hosts]
            answers = [int(command.result()) for command in commands]
            assert sorted(answers) == [GOOD, CONFLICT]
            # The owner's RELEASE re-arms the pair, in COPY as well as in PAIR.
            assert int(hosts[answers.index(GOOD)](SEND, CODE=RELEASE)) == GOOD
            await pair.both_wait("armed")
        for host in hosts:
            host("logout plain")


async def test_owner_keeps_quorum_disk_after_a_new_login(pair: LinuxPair, shell: Shell) -> None:
    """the quorum disk's owner logs out and in with a new ISID, and remains the owner"""
    await arm(pair)
    pair.offer(shell, 0)
    with shell.shim():
        shell(". owner_returns.sh")
