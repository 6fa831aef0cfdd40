"""Two arrays for Linux hosts, with a quorum pair and a data pair, controlled through pairvol."""

import sys
from pathlib import Path

from target.testing.harness.processes import run_to_end
from tests.support.config_sections import PairSpec, section
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.system.linux.shell import Shell

PAIR = "quorum0"
DATA_PAIR = "data0"
_PAIRS = PairSpec(PAIR, "16MiB", fence="data", quorum=True), PairSpec(DATA_PAIR, "64MiB")


class LinuxPair(HandWrittenSites):
    """The ``arrays`` of sites 0 and 1. Their link bypasses the cable, which would stall while a script runs."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, _PAIRS, has_operator=False)
        self.arrays = self.a, self.b

    def _make_array(self, site: str, listen: str, peer: str, witness: str) -> ArrayUnderTest:
        peer = "{}:{}".format(*self.cable.target) if site == "a" else peer
        array = ArrayUnderTest(site, self.directory, self.pairs, listen, peer, tag="ab".index(site) + 2)
        array.config.write_text(array.config.read_text() + section("[[access]]", initiator="*", admin=True))
        return array

    def offer(self, shell: Shell, site: int, suffix: str = "") -> None:
        """Make a site's array the target of ``shell``."""
        shell.use(f"127.0.0.1:{self.arrays[site].port}", self.arrays[site].iqn, suffix)

    async def cli(self, site: int, *arguments: str, status: int = 0) -> str:
        """Run pairvol against a site's array, assert its exit status, and return its output."""
        url = f"iscsi://127.0.0.1:{self.arrays[site].port}"
        result = await run_to_end([sys.executable, "-m", "target", "-a", url, *arguments], timeout=90)
        assert result.status == status, result
        return result.output

    async def both_wait(self, state: str, pair: str = PAIR) -> None:
        """Wait until both arrays report ``state`` for the pair. Fails on timeout."""
        for site in (0, 1):
            await self.cli(site, "pair", "wait", pair, state, "-t", "60")
