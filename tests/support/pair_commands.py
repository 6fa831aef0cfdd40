"""``pairvol pair`` on the active/passive group db, with checks that a refusal or a plan changes nothing."""

from dataclasses import dataclass

from storage_model.pair.states import PairState
from target.testing.harness.processes import ProcessResult
from tests.support.hand_written_sites import ArrayUnderTest
from tests.support.managed_sites import ManagedSite
from tests.support.management import local_cli
from tests.support.operated_array import BLOCK

LUNS = DB, LOG = 0, 1
FIRST_LBA = {"berlin": 100, "paris": 5000}
"""Each site writes to its own region, so that a resync has to undo the writes of one and copy those of the other."""
SITES = tuple(FIRST_LBA)
NEEDS_CONFIRMATION = "; to accept that, repeat it with --accept data:"


@dataclass
class PairCommands:
    """Two running arrays with operators, which have the volumes db and log in the group db."""

    berlin: ManagedSite | ArrayUnderTest
    paris: ManagedSite | ArrayUnderTest

    def at(self, site: str) -> ManagedSite | ArrayUnderTest:
        return {"berlin": self.berlin, "paris": self.paris}[site]

    async def run(self, site: str, line: str) -> ProcessResult:
        return await local_cli(self.at(site).state, "pair", *line.split())

    async def succeed(self, site: str, line: str) -> str:
        status, output, error = await self.run(site, line)
        assert status == 0, error
        return output

    async def change_nothing(self, site: str, line: str) -> ProcessResult:
        """Run a command that must leave the roles, states, epochs and data of both sites as they are."""
        before = await self._describe()
        result = await self.run(site, line)
        assert await self._describe() == before, result
        return result

    async def refuse(self, site: str, line: str) -> str:
        status, output, error = await self.change_nothing(site, line)
        assert (status, output) == (2, ""), error
        return error

    async def plan(self, site: str, line: str) -> str:
        status, output, error = await self.change_nothing(site, f"{line} --dry-run")
        assert status == 0, error
        return output

    async def _describe(self) -> list[object]:
        statuses = [await array.status(lun) for array in (self.berlin, self.paris) for lun in LUNS]
        return [*((each.role, each.state, each.epoch) for each in statuses), self.list_writers()]

    async def write(self, site: str, lun: int = DB) -> bool:
        return (await self.at(site).write(lun, FIRST_LBA[site], site.encode().ljust(BLOCK))).status == 0

    def list_writers(self) -> list[list[str]]:
        """Return the sites whose writes are in the file of db at berlin, and in that at paris."""
        return [[site for site in SITES if site.encode() in array.file("db")] for array in (self.berlin, self.paris)]

    async def states(self, site: str) -> list[PairState]:
        return [(await self.at(site).status(lun)).state for lun in LUNS]
