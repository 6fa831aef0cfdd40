"""The machines of the soak test, set up with the commands of the guides and with default settings."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from storage_model.errors import PairvolError
from target.api.client import ApiClient
from target.api.health_report import Health
from target.api.protocol import JsonObject
from tests.campaigns.chaos.journal import Journal
from tests.campaigns.chaos.soak.records import RING_BYTES
from tests.support.page_commands import PLACEHOLDERS
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.guide_machines import WITNESS_ADDRESS, GuideMachines

SITES = ("berlin", "paris")
VAULT = "oslo"
ADDRESSES = {"berlin": "192.0.2.1", "paris": "192.0.2.2", VAULT: "192.0.2.7", "witness": WITNESS_ADDRESS}
HOSTS = {"node1": "berlin", "node2": "paris"}
"""The hosts, each with the site that is near it."""
VOLUMES = {"db": "--active-active --group shop", "data": "--active-passive --auto-failover --group files"}
"""The volumes to which both hosts write, with their options. The quorum disk would fence one in its group."""
VOLUME_MIB = len(HOSTS) * RING_BYTES >> 20
_API_SECONDS = 30.0


class CommandFailed(PairvolError):
    """A ``pairvol`` command has ended with an exit status other than 0."""


class SoakMachines(GuideMachines):
    """Two sites, a witness, a vault and two Linux hosts on one bridge. ``cleanup`` stops them."""

    def __init__(self, directory: Path, journal: Journal, cleanup: AsyncExitStack) -> None:
        super().__init__(directory, cleanup)
        self._journal = journal

    async def start(self, files: GuestFiles) -> None:
        """Build the installation, and start the hosts' writers. Raises PairvolError."""
        await self.start_network({site: ADDRESSES[site] for site in (*SITES, VAULT)})
        await self._set_up_sites()
        wwids = await self._add_volumes()
        await self._add_schedules()
        await asyncio.gather(*(self._add_host(number, name, wwids, files) for number, name in enumerate(HOSTS, 1)))

    async def run(self, machine: str, arguments: str) -> str:
        """Run ``pairvol ARGUMENTS`` on a machine, and return its output. Raises CommandFailed."""
        status, output = await self.arrays[machine].run(f"pairvol {arguments}")
        self._journal.note(f"{machine}$ pairvol {arguments[:80]}: exit status {status}")
        self._journal.counts["commands"] += 1
        if "Traceback" in output:
            self._journal.violated(f"pairvol {arguments} printed a traceback:\n{output}")
        if status:
            raise CommandFailed(f"{machine}$ pairvol {arguments}: exit status {status}: {output.strip()}")
        return output

    async def query(self, machine: str, command: str) -> JsonObject:
        """Return the result of a command that changes nothing, without starting a process. Raises UserError."""
        return await ApiClient.on_admin_socket(self.arrays[machine].state, _API_SECONDS).run(command, {})

    async def fetch_health(self, machine: str) -> Health:
        return Health.from_json(await self.query(machine, "health"))

    async def find_file(self, site: str, volume: str) -> Path:
        """Return the backing store of a volume at a site. Raises UserError."""
        (found,) = (each for each in (await self.query(site, "volume list"))["volumes"] if each["name"] == volume)
        return Path(found["file"])

    async def _set_up_sites(self) -> None:
        witness = await self.start_witness()
        output = await self.run("berlin", f"init --systemd berlin --address {ADDRESSES['berlin']} --witness {witness}")
        token = PLACEHOLDERS["JOIN_TOKEN"].findall(output)[0]
        await self.run("paris", f"join --systemd paris --address {ADDRESSES['paris']} {token}")

    async def _add_volumes(self) -> dict[str, str]:
        """Add the volumes, and return the WWIDs of those that hold records."""
        await self.run("berlin", "volume add quorum 16M --quorum --group cluster")
        wwids = {}
        for name, options in VOLUMES.items():
            output = await self.run("berlin", f"volume add {name} {VOLUME_MIB}M {options}")
            wwids[name] = PLACEHOLDERS["WWID"].findall(output)[0]
        return wwids

    async def _add_schedules(self) -> None:
        """Set intervals and retentions so short that old snapshots and recovery points expire throughout the run."""
        output = await self.run(VAULT, f"init --systemd {VAULT} --address {ADDRESSES[VAULT]} --vault --keep all:10min")
        token = PLACEHOLDERS["VAULT_TOKEN"].findall(output)[0]
        await self.run(VAULT, "backup vault --hold 10min --force")  # manual points are otherwise kept for 30 days
        for group in ("shop", "files"):
            await self.run("berlin", f"snapshot schedule {group} --every 1min --keep 5")
            await self.run("berlin", f"backup add {group} {token} --every 2min")

    async def _add_host(self, number: int, name: str, wwids: dict[str, str], files: GuestFiles) -> None:
        host = await self.boot_host(number, name, files)
        initiator = f"iqn.1993-08.org.debian:{name}"
        host_add = f"host add {initiator} --near {HOSTS[name]} --group cluster --volume db data --script"
        (host.share / "setup.sh").write_text(await self.run("berlin", host_add))
        volumes = " ".join(f"{volume}={wwid}" for volume, wwid in wwids.items())
        await host.start(initiator, "soak_host.sh", VOLUMES=volumes, QUORUM="/dev/pairvol/quorum")
