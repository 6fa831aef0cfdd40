"""Two named sites that are set up with ``pairvol init`` and ``pairvol join``, and managed with ``pairvol``."""

import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple, Self

from initiator_shim.initiator.chap import ChapCredentials
from storage_model.options.address import Address
from storage_model.options.secret import Secret
from storage_model.options.token import JoinToken
from storage_model.pair.states import PairState
from target.api.protocol import JsonObject
from target.backup.vault.setup import init_vault
from target.catalog.witness import WitnessSettings
from target.emulator.faults.proxy import CutMode, LinkProxy
from target.management.setup import commands
from target.testing.harness.arrays import NamedTarget
from target.testing.harness.processes import ProcessResult, free_port, run_to_end
from target.testing.harness.site import SiteProcess
from target.testing.harness.waiting import wait_until
from tests.support.operated_array import OPERATOR, OperatedArray
from tests.support.witness_process import WitnessProcess

TIMEOUT_SECONDS = 120.0
_THIS_PAIRVOL = (sys.executable, "-m", "target")


async def run_module(module: str, *arguments: str, wrapper: Sequence[str] = ()) -> ProcessResult:
    """Run a program of this checkout to its end. It is killed if the caller is cancelled."""
    return await run_to_end([*wrapper, sys.executable, "-m", module, *arguments], TIMEOUT_SECONDS)


class HostAccount(NamedTuple):
    """The credentials from ``host add``. ``shim_token`` is "" if the host needs no shim."""

    iqn: str
    chap: ChapCredentials
    shim_token: str


class ManagedSite(SiteProcess, OperatedArray):
    """The array of the site ``site``, on free loopback ports. ``machine`` names its log and its directory ``state``."""

    def __init__(self, directory: Path, site: str, machine: str = "", host: str = "127.0.0.1") -> None:
        self.site = site
        self.options = commands.SiteOptions(site, host, free_port(), free_port())
        self.settings: JsonObject = {}
        """The result of :meth:`init` or :meth:`join`."""
        self._log_start = 0  # where the log of the latest run begins
        super().__init__(directory, machine or site)

    def put_link_behind(self, proxy: LinkProxy) -> None:
        """Make the peer reach this site's link through the listening ``proxy``, as through NAT. Precedes the setup."""
        proxy.target = self.advertise_link_port(proxy.address[1])

    def advertise_link_port(self, port: int) -> Address:
        """Make the peer connect to ``port``, and return the address to which a relay there must lead."""
        assert self.options.link_port is not None
        listen = Address(self.options.host, self.options.link_port)
        self.options = replace(self.options, link_port=port, listen=listen)
        return listen

    def add_operator(self) -> None:
        """From the next start on, keep a host logged in that has every present and later volume."""
        self.arguments.append(f"--access=initiator={OPERATOR}")
        self.has_operator = True

    def use_file(self, text: str) -> Path:
        """Write a hand-written configuration, which the array reads from its next start on. Return its path."""
        file = self.directory / f"{self.name}.toml"
        file.write_text(text)
        self.arguments = ["--state-dir", str(self.state), "--config", str(file)]
        return file

    def init(self, *witness: str) -> str:
        """Do the work of ``pairvol init`` in this process, and return the join token."""
        self.settings = commands.init(self.state, self.options, WitnessSettings(witness) if witness else None)
        return str(self.settings["token"])

    def init_vault(self, keep: str | None) -> str:
        """Do the work of ``pairvol init --vault`` in this process, and return the vault's token."""
        self.settings = init_vault(self.state, self.options, free_port(), keep)
        return str(self.settings["vault_token"])

    async def join(self, token: str) -> JsonObject:
        """Do the work of ``pairvol join`` in this process. Raises UserError."""
        self.settings = await commands.join(self.state, self.options, JoinToken.decode(token), {})
        return self.settings

    async def pairvol(self, verb: str, *arguments: str, program: Sequence[str] = _THIS_PAIRVOL) -> ProcessResult:
        """Run ``pairvol init`` or ``pairvol join`` with this site's name, address, ports and directory."""
        ports = f"--iscsi-port={self.options.iscsi_port}", f"--link-port={self.options.link_port}"
        own = self.site, f"--address={self.options.host}", *ports, f"--state-dir={self.state}"
        listen = () if self.options.listen is None else (f"--listen={self.options.listen}",)
        return await run_to_end([*program, verb, *own, *listen, *arguments], TIMEOUT_SECONDS)

    async def set_up(self, verb: str, *arguments: str, program: Sequence[str] = _THIS_PAIRVOL) -> None:
        """Run :meth:`pairvol`, and keep its result in ``settings``. Raises ProcessFailed."""
        completed = await self.pairvol(verb, "--json", *arguments, program=program)
        self.settings = completed.json()

    async def add_host(self, name: str, volumes: Sequence[str]) -> HostAccount:
        """Give ``volumes`` to a new host near this site, with the default settings. Raises UserError."""
        iqn = f"iqn.2026-11.org.example:{name}"
        added = await self.manage("host add", name=iqn, near=self.site, volumes=volumes)
        chap = ChapCredentials(added["chap"]["user"], Secret(added["chap"]["secret"].encode()))
        return HostAccount(iqn, chap, added["shim"]["token"] if added.get("shim") else "")

    async def list_files(self) -> dict[str, Path]:
        """Return the backing file of each volume at this site, by name. Raises UserError."""
        listed = await self.manage("volume list")
        return {volume["name"]: Path(volume["file"]) for volume in listed["volumes"]}

    def file(self, volume: str) -> bytes:
        """Return the contents of the volume's backing file in the default store."""
        return (self.state / f"{volume}.img").read_bytes()

    async def until_linked(self) -> None:
        """Wait until the replication link is up. Raises WaitTimeout."""

        def is_linked() -> bool:
            events = re.findall(r"link to .* is (up|down)", self.log[self._log_start :])
            return events[-1:] == ["up"]

        await wait_until(is_linked, within=TIMEOUT_SECONDS, what=f"{self.name}: link up")

    async def start(self) -> Self:
        self._log_start = len(self.log) if self._process is not None else 0
        return await super().start()

    @property
    def portal(self) -> NamedTarget:
        assert self.options.iscsi_port is not None
        return NamedTarget((self.options.host, self.options.iscsi_port), self.settings["iqn"])


class ManagedSites:
    """The sites ``berlin`` and ``paris`` on loopback, with link TLS and no volumes. ``async with`` runs them.

    berlin has the lower serial number. ``witness`` is the built-in witness, which runs only if ``has_witness``.
    If ``has_cable``, the replication link passes through ``cable``, a proxy in this process that can cut or delay it.
    If ``uses_cli``, ``init`` and ``join`` run as commands. Otherwise this process does their work, which is faster.
    If ``has_operator``, a host stays logged in at each site, and carries its ``read``, ``write`` and ``execute``.
    """

    def __init__(
        self,
        directory: Path,
        *,
        has_witness: bool = True,
        has_cable: bool = False,
        uses_cli: bool = False,
        has_operator: bool = False,
    ) -> None:
        self.directory = directory
        self.witness = WitnessProcess(directory)
        self.berlin = ManagedSite(directory, "berlin")
        self.paris = ManagedSite(directory, "paris")
        if has_operator:
            self.berlin.add_operator()
            self.paris.add_operator()
        self.cable = LinkProxy()
        self.has_cable = has_cable
        self.uses_cli = uses_cli
        self._has_witness = has_witness
        self._machines = [self.berlin, self.paris]

    def __getitem__(self, site: str) -> ManagedSite:
        return {"berlin": self.berlin, "paris": self.paris}[site]

    async def __aenter__(self) -> Self:
        try:
            return await self.start()
        except BaseException:
            await self.stop()
            raise

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def start(self) -> Self:
        """Set up and start both sites, and wait for the link. Call :meth:`stop` even if this raises."""
        if self._has_witness:
            await self.witness.start()
        if self.has_cable:
            await self.cable.listen()
            self.paris.put_link_behind(self.cable)  # berlin opens the link

        await self._start_arrays()
        await self.linked()
        return self

    async def _start_arrays(self) -> None:
        witnesses = [self.witness.option_value] if self._has_witness else []
        if self.uses_cli:
            await self._set_up(self.berlin, "init", *(f"--witness={url}" for url in witnesses))
        else:
            self.berlin.init(*witnesses)
        await self.berlin.start()
        await self.join_and_start(self.paris, self.berlin.settings["token"])

    async def join_and_start(self, machine: ManagedSite, token: str) -> None:
        """Join the empty ``machine`` with ``token``, and start its array."""
        if self.uses_cli:
            await self._set_up(machine, "join", token)
        else:
            await machine.join(token)
        await machine.start()

    async def _set_up(self, site: ManagedSite, verb: str, *arguments: str) -> None:
        """Run the command ``init`` or ``join``. A subclass can add options, or select another program."""
        await site.set_up(verb, *arguments)

    async def linked(self) -> None:
        """Wait until the link is up at both arrays. Raises WaitTimeout."""
        await self.berlin.until_linked()
        await self.paris.until_linked()

    async def cut_link(self) -> None:
        """Cut ``cable``, and wait until the pair at LUN 0 reports that at both arrays."""
        self.cable.cut(CutMode.RESET)

        async def is_down() -> bool:
            return not (await self.berlin.is_linked() or await self.paris.is_linked())

        await wait_until(is_down, what="link down at both arrays")

    async def restore_link(self) -> None:
        """Undo :meth:`cut_link`, and wait until the pair at LUN 0 reports that at both arrays."""
        self.cable.restore()

        async def is_up() -> bool:
            return await self.berlin.is_linked() and await self.paris.is_linked()

        await wait_until(is_up, what="link up at both arrays")

    async def add_pair(
        self, name: str, size: str = "4MiB", *, files: Mapping[str, Path | str] | None = None, **options: object
    ) -> None:
        """Add a volume that is in sync, by default active/passive. ``files`` has particular stores, by site.

        ``options`` are those of ``volume add``. The primary of a new group is at berlin.
        """
        if files:
            # Until its peer answers, a site would give a local volume a LUN from the top of the range.
            lun = len(await self.berlin.list_files())
            for site in (self.berlin, self.paris):
                file = {"file": str(files[site.site])} if site.site in files else {}
                await site.manage("volume add", name=name, size=size, mode="local", lun=lun, **file)

        added = await self.berlin.manage("volume add", name=name, size=size, **{"mode": "active/passive", **options})
        await self.mirroring(added["lun"])

    async def mirroring(self, lun: int = 0) -> None:
        """Wait until both arrays report PAIR."""
        await self.berlin.until(lun, PairState.PAIR)
        await self.paris.until(lun, PairState.PAIR)

    def has_equal_replicas(self, volume: str) -> bool:
        return self.berlin.file(volume) == self.paris.file(volume)

    async def cli(self, site: str, *arguments: str) -> ProcessResult:
        """Run the ``pairvol`` program at ``site``."""
        return await self[site].cli(*arguments)

    def new_machine(self, site: str, host: str = "127.0.0.1") -> ManagedSite:
        """Make an empty machine with new ports the site ``site``, and return it. The old one is left as it is."""
        machine = ManagedSite(self.directory, site, f"{site}-{len(self._machines)}", host)
        self._machines.append(machine)
        setattr(self, site, machine)
        return machine

    async def stop(self) -> None:
        """Shut down all arrays and the witness, and close the cable."""
        for machine in self._machines:
            await machine.stop()
        await self.witness.stop()
        await self.cable.close()
