"""Two sites that can run different releases."""

import sys

from target.testing.harness.processes import ROOT
from tests.support.managed_sites import ManagedSite, ManagedSites


class MixedSites(ManagedSites):
    """Sites that are each set up by the code in their own ``root``."""

    async def _set_up(self, site: ManagedSite, verb: str, *arguments: str) -> None:
        await site.set_up(verb, *arguments, program=("env", f"--chdir={site.root}", sys.executable, "-m", "target"))

    async def upgrade_together(self) -> None:
        """Stop both sites, and start them with this checkout, as the upgrade from an older release requires."""
        for site in (self.paris, self.berlin):
            await site.stop()
        for site in (self.berlin, self.paris):
            site.root = ROOT
            await site.start()
