"""The loss of the source's site during a resync, with a real ext4 file system on the pair."""

import json

import pytest

from target.testing.harness.waiting import wait_until
from tests.system.linux.linux_pair import DATA_PAIR, LinuxPair
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux"), pytest.mark.asyncio(loop_scope="session")]

_HOST = "iqn.2026-11.org.example:host"
_MAKE_FILES = """
for number in {1..8}; do
    mkdir /m/$NAME$number
    head -c $((40 * 36 * 1024)) /dev/urandom | split --bytes=36K - /m/$NAME$number/
done
sync
"""


async def test_takeover_during_a_resync_gives_a_clean_ext4(pair: LinuxPair, shell: Shell) -> None:
    """site A lost during a resync: after the takeover, e2fsck only replays the journal, and all files are correct"""

    async def count_left() -> int:
        (status,) = json.loads(await pair.cli(0, "cci", "pairdisplay", DATA_PAIR, "--json"))
        return int(status["differing_bytes"])

    async def is_partly_copied() -> bool:
        return await count_left() <= dirty_bytes * 3 // 4

    await pair.cli(0, "cci", "paircreate", DATA_PAIR, "--wait")
    pair.offer(shell, 0)
    shell("login host; disk=$(disk_of host 1); mkfs.ext4 -q -F $disk; mount $disk /m")
    shell(_MAKE_FILES + "cd /m; sha256sum early*/* >/tmp/sums", NAME="early")
    await pair.b.kill()
    shell("rm -r /m/early{1,3,5,7}; sync" + _MAKE_FILES + "umount /m; logout host", NAME="late")

    await pair.cli(0, "pair", "throttle", DATA_PAIR, "1MiB")
    dirty_bytes = await count_left()
    await pair.b.start()
    await wait_until(is_partly_copied, within=60, what="the resync")
    await pair.a.kill()
    await pair.cli(1, "pair", "wait", DATA_PAIR, "suspended", "-t", "60")
    await pair.cli(1, "pair", "takeover", DATA_PAIR, "--force")
    await pair.b.reattach(_HOST)  # site B has missed its logout

    pair.offer(shell, 1)
    shell.variables["disk"] = shell("login host >&2; disk_of host 1").strip()
    assert "recovering journal" in shell("e2fsck -y -E journal_only $disk 2>&1")
    shell("e2fsck -fn $disk; mount -o ro $disk /m; cd /m; sha256sum --quiet --check /tmp/sums")
    shell("end_test")  # while the array still runs
