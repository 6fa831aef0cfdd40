"""Two sites and a third place: a network that fails in parts, an array at each site, and the witness.

::

    site a: guest1, array A ── san-a ═══ trunk ═══ san-b ── guest2, array B   hosts' I/O, and what cluster nodes tell
                      array A ── copy ── array B                              the link of the arrays
                      array A ── third ── array B, etcd                       the witness
"""

import asyncio
import json
import signal
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from scripts.harness.arrays import Array, Portal
from scripts.harness.configuration import PairSpec
from scripts.harness.processes import READY_SECONDS, ChildProcess, end_all
from scripts.harness.sites import SiteArray
from scripts.harness.waiting import wait_until
from tests.system.linux.network import Namespace, tap

PAIR = "data0"
SITES = (0, 1)
THIRD_PLACE = "10.97.0.9"
_WITNESS = f"http://{THIRD_PLACE}:2379"
_MIRRORING_SECONDS = 90.0
_SWAPPED = 1
"""The exit status of ``pairctl takeover`` that exchanged the roles."""


def portal(site: int) -> str:
    return f"10.99.0.{site + 1}:3260"


def target(site: int) -> str:
    return f"iqn.2026-11.org.pairvol:site-{'ab'[site]}"


@dataclass
class Sites:
    """Sites are 0 and 1; guest 1 lives at the first. Made by :meth:`start`."""

    directory: Path
    switches: Namespace
    _machines: list[Namespace] = field(default_factory=list)
    _arrays: list[Array] = field(default_factory=list)
    _witness: ChildProcess | None = None

    @classmethod
    async def start(cls, directory: Path) -> "Sites":
        """Returns when the pair mirrors and has its witness."""
        sites = cls(directory, await Namespace.make("switches", directory, *_switches()))
        try:
            for site in SITES:
                sites._machines.append(await sites._plug_machine(site))
            await sites._begin()
            await sites.until_whole()
        except BaseException:
            await sites.stop()
            raise
        return sites

    async def _begin(self) -> None:
        await self.start_witness()
        for site in SITES:
            self._arrays.append(await self._make_array(site).start())
        await wait_until(self._linked, within=READY_SECONDS, what="the arrays' link")
        await self.pairctl(0, "create", PAIR, "--no-copy")

    async def stop(self) -> None:
        await asyncio.gather(*(array.stop() for array in self._arrays))
        await end_all([self._witness] if self._witness else [])
        for namespace in (*self._machines, self.switches):
            await namespace.stop()

    # --------------------------------------------------------------------------------------------------------- network

    async def _plug_machine(self, site: int) -> Namespace:
        """A network for the array of that site, with a cable to each switch that it needs."""
        machine = await Namespace.make(f"machine-{'ab'[site]}", self.directory)
        for number, (name, switch) in enumerate(_cables(site)):
            interface = f"eth{number}"
            there = ("type", "veth", "peer", "name", interface, "netns", str(machine.pid))
            await self.switches.run("ip", "link", "add", name, *there)
            await self.switches.run("ip", "link", "set", name, "master", switch, "up")
            await machine.run("ip", "address", "add", f"10.9{9 - number}.0.{site + 1}/24", "dev", interface)
            await machine.run("ip", "link", "set", interface, "up")
        return machine

    async def cut_link(self) -> None:
        """What one array sends the other vanishes; hosts still reach both."""
        await self.switches.run("ip", "link", "set", "copy-a", "nomaster")

    async def part(self) -> None:
        """Nothing passes between the sites any more; each of them still reaches the witness."""
        await self.cut_link()
        await self.switches.run("ip", "link", "set", "trunk-a", "nomaster")

    async def silence(self, site: int) -> None:
        """No packet leaves the site any more, as when its power fails: nobody's connection is reset."""
        for name, _ in (*_cables(site), (tap(site + 1), "")):
            await self.switches.run("ip", "link", "set", name, "nomaster")

    async def mend_cables(self) -> None:
        cables = [("trunk-a", "san-a")]
        for site in SITES:
            cables += [*_cables(site), (tap(site + 1), f"san-{'ab'[site]}")]
        for name, switch in cables:
            await self.switches.run("ip", "link", "set", name, "master", switch)

    # ---------------------------------------------------------------------------------------------- arrays and witness

    def _make_array(self, site: int) -> Array:
        return SiteArray(
            "ab"[site],
            self.directory,
            [PairSpec(PAIR, "1GiB", stretched=True)],
            f"10.98.0.{site + 1}:3262",
            f"10.98.0.{2 - site}:3262",
            _WITNESS,
            portal=Portal.from_urls("site", [f"iscsi://{portal(site)}/{target(site)}"]),
            tag=site + 2,
            wrapper=self._machines[site].inside(),
        )

    async def kill_array(self, site: int) -> None:
        await self._arrays[site].kill()

    def freeze_array(self, site: int) -> None:
        """SIGSTOP: it keeps its connections, and answers nobody."""
        self._arrays[site].process.send_signal(signal.SIGSTOP)

    async def start_witness(self) -> None:
        command = self.switches.inside(
            *("etcd", "--data-dir", str(self.directory / "witness"), "--listen-client-urls", _WITNESS),
            *("--advertise-client-urls", _WITNESS, "--listen-peer-urls", "http://127.0.0.1:2380"),
        )
        self._witness = await ChildProcess.start("witness", command, self.directory)

    async def kill_witness(self) -> None:
        assert self._witness is not None
        await self._witness.kill()
        self._witness = None

    async def _mend_third_place(self) -> None:
        if self._witness is None:
            await self.start_witness()

    async def mend(self) -> None:
        """All is back: cables, arrays, the witness."""
        await self.mend_cables()
        await self._mend_third_place()
        for site in SITES:
            self._arrays[site].process.send_signal(signal.SIGCONT)
            if not self._arrays[site].running:
                await self._arrays[site].start()

    # ------------------------------------------------------------------------------------------------------------ pair

    async def pairctl(self, site: int, *words: str, status: int = 0) -> str:
        """Ask that site's array; the output. Fails on another exit status."""
        command = (sys.executable, "-m", "initiator_shim.pairctl", "-a", f"iscsi://{portal(site)}")
        return await self._machines[site].run(*command, *words, status=status)

    async def _linked(self) -> bool:
        return all(unit["link_up"] for unit in json.loads(await self.pairctl(0, "status", "--json")))

    async def until_whole(self) -> None:
        """Both halves are equal, and both arrays have the witness to ask."""
        await asyncio.gather(*(self.pairctl(site, "wait", PAIR, "PAIR") for site in SITES))
        await self._until_all({"state": "PAIR", "link_up": True, "arbiter": "witness"}, SITES)

    async def until_without_witness(self) -> None:
        """Both arrays have noticed that the witness is lost: the P-VOL's goes on if they lose each other now."""
        await self._until_all({"arbiter": "p-vol"}, SITES)

    async def until_alone(self, site: int) -> None:
        """The array of that site has the P-VOL, and goes on without the other one."""
        await self._until_all({"role": "P-VOL"}, (site,))

    async def _until_all(self, wanted: dict[str, object], sites: Sequence[int]) -> None:
        async def reached() -> bool:
            pairs = await asyncio.gather(*(self._pair(site) for site in sites))
            return all(pair[key] == value for pair in pairs for key, value in wanted.items())

        await wait_until(reached, within=_MIRRORING_SECONDS, what=f"{wanted} at sites {sites}")

    async def _pair(self, site: int) -> dict[str, object]:
        (pair,) = json.loads(await self.pairctl(site, "status", "--json"))
        assert isinstance(pair, dict)
        return pair

    async def move_p_vol(self, site: int) -> None:
        """To that site, if it is not there."""
        if (await self._pair(site))["role"] != "P-VOL":
            await self.pairctl(site, "takeover", PAIR, status=_SWAPPED)
            await self.until_whole()


def _cables(site: int) -> tuple[tuple[str, str], ...]:
    """An array's: the cable's name, and the switch that it leads to."""
    letter = "ab"[site]
    return ((f"array-{letter}", f"san-{letter}"), (f"copy-{letter}", "copy"), (f"third-{letter}", "third"))


def _switches() -> list[str]:
    """Shell commands that make the switches, the trunk, and the guests' cables."""
    lines = [f"ip link add {name} type bridge && ip link set {name} up" for name in ("san-a", "san-b", "copy", "third")]
    lines += ["ip link add trunk-a type veth peer name trunk-b", "ip address add 10.97.0.9/24 dev third"]
    # Else it has that of a cable, and another one when that is pulled: the witness would seem lost for 20 s.
    lines.append("ip link set third address 02:00:00:00:00:09")
    for number, letter in ((1, "a"), (2, "b")):
        lines += [
            f"ip tuntap add dev {tap(number)} mode tap",
            *(f"ip link set {name} master san-{letter} up" for name in (tap(number), f"trunk-{letter}")),
        ]
    return lines
