"""Two sites with one array each, a witness at a third site, and a network that can be partitioned.

::

    site a: guest1, array A ── san-a ═══ trunk ═══ san-b ── guest2, array B   host I/O and cluster traffic
                      array A ── copy ── array B                              the replication link
                      array A ── third ── array B, witness                    the witness network

The sites, berlin (a) and paris (b), are set up with the commands of the tutorial, so they use TLS and CHAP.
"""

import asyncio
import json
import re
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Self

from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import READY_SECONDS, ProcessResult, run_to_end
from target.testing.harness.waiting import wait_until
from tests.system.linux.guide_machines import ArrayMachine, GuideMachines
from tests.system.linux.network import Network, guest_address, tap

PAIR = "data0"
SITES = (0, 1)
THIRD_PLACE = "10.97.0.9"
SITE_NAMES = ("berlin", "paris")
_MIRRORING_SECONDS = 90.0


def address(site: int) -> str:
    return f"10.99.0.{site + 1}"


class ClusterSites(GuideMachines):
    """The storage and network of sites 0 and 1. Guest 1 is at site 0. Create it with :meth:`start`."""

    witness_address = THIRD_PLACE
    witness_bridge = "third"

    @classmethod
    async def start(cls, directory: Path) -> Self:
        """Start the network, witness and arrays, and wait until the pair is failover-ready."""
        sites = cls(directory, AsyncExitStack())
        try:
            switches = await Network.make("switches", directory, *_switches())
            sites.cleanup.push_async_callback(switches.stop)
            await sites.use_network(switches, {SITE_NAMES[site]: address(site) for site in SITES})
            await sites._begin()
            await sites.until_whole()
        except BaseException:
            await sites.stop()
            raise
        return sites

    async def _begin(self) -> None:
        await self._set_up_sites_with_witness()
        await self.cli(0, "volume", "add", PAIR, "1G", "--active-active")

    async def _set_up_sites_with_witness(self) -> None:
        token = await self.start_witness()
        await self._set_up_sites("--witness", token)

    async def _set_up_sites(self, *init_options: str) -> None:
        printed = await self.cli(0, "init", SITE_NAMES[0], "--address", address(0), "--json", *init_options)
        await self._arrays[0].start()
        await self.cli(1, "join", SITE_NAMES[1], "--address", address(1), json.loads(printed)["token"])
        await self._arrays[1].start()
        await wait_until(self._is_linked, within=READY_SECONDS, what="the arrays' link")

    async def add_host(self, initiator: str) -> str:
        """Give the volume to a host, and return the shell commands with which it logs in."""
        printed = await self.cli(0, "host", "add", initiator, "--volume", PAIR, "--script")
        # Only the logins, because these hosts try their own multipath settings.
        return printed.replace("set_up_host </dev/null", "each_login store_login; each_login log_in")

    async def stop(self) -> None:
        # Both at once, because each array waits for its hosts to log out.
        await asyncio.gather(*(array.stop() for array in self._arrays))
        await self.cleanup.aclose()

    # --------------------------------------------------------------------------------------------------------- network

    async def _connect(self, name: str, own_address: str, /) -> None:
        """Connect the machine of a site's array to its three switches."""
        site = SITE_NAMES.index(name)
        machine = self.arrays[name].namespace
        for number, (port, switch) in enumerate(_cables(site)):
            interface_address = f"10.9{9 - number}.0.{site + 1}"
            await self.network.connect(machine, f"eth{number}", interface_address, port=port, bridge=switch)

        # A site has one address. The peer reaches it over the replication network, which can be cut separately.
        await machine.run("ip", "route", "add", address(1 - site), "via", f"10.98.0.{2 - site}", "src", own_address)

    async def cut_link(self) -> None:
        """Silently drop the replication traffic. Hosts still reach both arrays."""
        await self.network.run("ip", "link", "set", "copy-a", "nomaster")

    async def part(self) -> None:
        """Partition the sites. Each still reaches the witness."""
        await self.cut_link()
        await self.network.run("ip", "link", "set", "trunk-a", "nomaster")

    async def silence(self, site: int) -> None:
        """Disconnect the site's array and host without resetting any connection, as a power failure would."""
        for name, _ in _cables(site):
            await self.network.run("ip", "link", "set", name, "nomaster")
        await self.unplug_host(site)

    async def unplug_host(self, site: int) -> None:
        await self.network.run("ip", "link", "set", tap(site + 1), "nomaster")

    async def cut_path(self, host: int, site: int) -> None:
        """Silently drop the traffic from the array at ``site`` to one host."""
        await self._machines[site].namespace.run("ip", "route", "add", "blackhole", guest_address(host + 1))

    async def repair_cables(self) -> None:
        for machine in self._machines:
            await machine.namespace.run("ip", "route", "flush", "type", "blackhole")
        cables = [("trunk-a", "san-a")]
        for site in SITES:
            cables += [*_cables(site), (tap(site + 1), f"san-{'ab'[site]}")]
        for name, switch in cables:
            await self.network.run("ip", "link", "set", name, "master", switch)

    # ---------------------------------------------------------------------------------------------- arrays and witness

    @property
    def _machines(self) -> list[ArrayMachine]:
        return list(self.arrays.values())

    @property
    def _arrays(self) -> list[ArrayProgram]:
        return [machine.array for machine in self._machines]

    async def start_array(self, site: int) -> None:
        await self._arrays[site].start()

    async def stop_array(self, site: int) -> None:
        await self._arrays[site].stop_service()

    async def kill_array(self, site: int) -> None:
        await self._arrays[site].kill()

    def freeze_array(self, site: int) -> None:
        """Stop the array with SIGSTOP. Its connections stay open but unresponsive."""
        self._arrays[site].process.send_signal(signal.SIGSTOP)

    async def _repair_third_site(self) -> None:
        if not self.witness.running:
            await self.start_witness()

    async def repair(self) -> None:
        """Restore the network, the witness and the arrays."""
        await self.repair_cables()
        await self._repair_third_site()
        for site in SITES:
            self._arrays[site].process.send_signal(signal.SIGCONT)
            if not self._arrays[site].running:
                await self._arrays[site].start()

    # ------------------------------------------------------------------------------------------------------------ pair

    async def run(self, site: int, *arguments: str) -> ProcessResult:
        """Run pairvol on the machine of a site's array."""
        command = self._machines[site].inside(sys.executable, "-m", "target", *arguments)
        return await run_to_end(command, _MIRRORING_SECONDS)

    async def cli(self, site: int, *arguments: str) -> str:
        """Run a pairvol command that must succeed, and return its output."""
        done = await self.run(site, *arguments)
        assert done.status == 0, f"pairvol {' '.join(arguments)}: {done.output}{done.error}"
        return done.output

    def _is_linked(self) -> bool:
        return all(re.search("link to .* is up", array.log) for array in self._arrays)

    async def until_whole(self) -> None:
        """Wait until both arrays report PAIR, with the link up and the witness as arbiter."""
        await asyncio.gather(*(self.cli(site, "pair", "wait", PAIR, "-t", "60") for site in SITES))
        await self._until_all({"state": "PAIR", "link_up": True, "arbiter": "witness"}, SITES)

    async def until_without_witness(self) -> None:
        """Wait until both arrays have detected the loss of the witness and made the P-VOL the arbiter."""
        await self._until_all({"arbiter": "p-vol"}, SITES)

    async def until_standalone(self, site: int) -> None:
        """Wait until the site's array has taken over the P-VOL role."""
        await self._until_all({"role": "P-VOL"}, (site,))

    async def _until_all(self, wanted: dict[str, object], sites: Sequence[int]) -> None:
        async def reached() -> bool:
            pairs = await asyncio.gather(*(self._pair(site) for site in sites))
            return all(pair[key] == value for pair in pairs for key, value in wanted.items())

        await wait_until(reached, within=_MIRRORING_SECONDS, what=f"{wanted} at sites {sites}")

    async def _pair(self, site: int) -> dict[str, object]:
        (pair,) = json.loads(await self.cli(site, "cci", "pairdisplay", "--json"))
        assert isinstance(pair, dict)
        return pair

    async def move_p_vol(self, site: int) -> None:
        """Move the P-VOL to ``site``, unless it is already there."""
        if (await self._pair(site))["role"] != "P-VOL":
            await self.cli(site, "pair", "swap", PAIR)
            await self.until_whole()


def _cables(site: int) -> tuple[tuple[str, str], ...]:
    """Return (interface, switch) for each network connection of a site's array."""
    letter = "ab"[site]
    return ((f"array-{letter}", f"san-{letter}"), (f"copy-{letter}", "copy"), (f"third-{letter}", "third"))


def _switches() -> list[str]:
    """Return shell commands that create the switches, the trunk and the guests' TAP devices."""
    lines = [f"ip link add {name} type bridge && ip link set {name} up" for name in ("san-a", "san-b", "copy", "third")]
    lines += ["ip link add trunk-a type veth peer name trunk-b", "ip address add 10.97.0.9/24 dev third"]
    # Pin the MAC address. Otherwise it changes when a port is removed, and the witness is unreachable for 20 s.
    lines.append("ip link set third address 02:00:00:00:00:09")
    for number, letter in ((1, "a"), (2, "b")):
        lines += [
            f"ip tuntap add dev {tap(number)} mode tap",
            *(f"ip link set {name} master san-{letter} up" for name in (tap(number), f"trunk-{letter}")),
        ]
    return lines
