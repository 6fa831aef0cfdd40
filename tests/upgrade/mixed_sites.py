"""Two sites that can run different releases."""

import sys

from tests.support.managed_sites import ManagedSite, ManagedSites


class MixedSites(ManagedSites):
    """Sites that are each set up by the code in their own ``root``."""

    async def _set_up(self, site: ManagedSite, verb: str, *arguments: str) -> None:
        await site.set_up(verb, *arguments, program=("env", f"--chdir={site.root}", sys.executable, "-m", "target"))
