"""The processes of one site, and the controller's connections to its array and its cluster node."""

import asyncio
import re
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from scripts.failover_drill.checks import Statuses, replicas
from scripts.failover_drill.disk import CommandFailed, Disk
from scripts.failover_drill.node_protocol import Event, Fields, NodeSettings, Order, decode_line, encode_line
from scripts.failover_drill.scenario import DATA_PAIRS, QUORUM, Site
from scripts.harness.sites import OPERATOR
from storage_model.errors import PairvolError
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus
from target.faults.proxy import Address
from target.harness.arrays import Array, Shim
from target.harness.processes import ROOT, ChildProcess, ProcessFailed, free_port
from target.harness.waiting import WaitTimeout, wait_until

EXAMPLES = ROOT / "scripts" / "examples"
_EVENTS_MAX = 20000
_PORTAL_GROUPS = {Site.A: 1, Site.B: 2}
"""The portal group tag of each site in the example configurations."""
_LUNS = (QUORUM.lun, *(pair.lun for pair in DATA_PAIRS))


@dataclass(frozen=True, slots=True)
class CopyPorts:
    """The replication link addresses of one array: its own listening address, and the address of its peer."""

    listen: Address
    peer: Address


def _text(address: Address) -> str:
    return f"{address[0]}:{address[1]}"


def state_directory(directory: Path, site: Site) -> Path:
    """Return the directory of the site's metadata and backing files."""
    return directory / f"state-{site.lower()}"


def demo_array(site: Site, config: str, directory: Path, ports: CopyPorts, deadline: float, *options: str) -> Array:
    """Return the array of ``site``, not yet started, with its configuration file, state and log under ``directory``.

    ``config`` is the text of an example, whose link addresses are replaced with ``ports``. The portal stays the same
    across restarts. ``deadline`` limits each startup, in seconds.
    """
    for key, address in (("listen", ports.listen), ("peer", ports.peer)):
        config = re.sub(rf"^{key} = .*", f'{key} = "{_text(address)}"', config, count=1, flags=re.MULTILINE)
    (file := directory / f"site-{site.lower()}.toml").write_text(config, encoding="utf-8")
    array = Array(directory, "--config", str(file), *options, name=f"array-{site.serial}")
    array.arguments += ["--portal", f"127.0.0.1:{free_port()},{_PORTAL_GROUPS[site]}"]
    array.arguments += ["--state-dir", str(state_directory(directory, site))]
    array.ready_seconds = deadline
    return array


def demo_shim(site: Site, array: Array, broker: Address, deadline: float) -> Shim:
    """Return the shim in front of the running ``array``, not yet started."""
    shim = Shim(array.directory, "--listen", "127.0.0.1:0", "--array", _text(array.address), name=site.shim)
    shim.arguments += ["--broker", f"mqtt://{_text(broker)}", "--name", site.shim]
    shim.ready_seconds = deadline
    return shim


class DrillFailed(PairvolError):
    """A step of the demo did not reach the expected state."""


async def until(
    what: str, query: Callable[[], Awaitable[Statuses]], condition: Callable[[Statuses], bool], deadline: float
) -> Statuses:
    """Return the first result of ``query`` that satisfies ``condition``.

    Raises DrillFailed, with the last pair states in its message, after ``deadline`` seconds.
    """
    statuses: Statuses = {}

    async def is_satisfied() -> bool:
        nonlocal statuses
        statuses = await query()
        return condition(statuses)

    try:
        await wait_until(is_satisfied, within=deadline)
    except WaitTimeout:
        raise DrillFailed(f"timed out after {deadline:g} s waiting until {what}; {replicas(statuses)}") from None
    return statuses


class ArrayView:
    """The controller's session with an array, for pair status queries and operator commands."""

    def __init__(self, name: str, session: IscsiSession) -> None:
        self._name = name
        self._session = session
        self.disks = {lun: Disk(session, lun) for lun in _LUNS}

    @classmethod
    async def open(cls, array: Array) -> "ArrayView":
        return cls(array.name, await array.connect(OPERATOR))

    async def status(self, lun: int) -> PairStatus | None:
        """Return the status of the pair at ``lun``, or None if the session has failed."""
        try:
            return await self.disks[lun].pair_status()
        except SessionError:
            return None

    async def pair_control(self, lun: int, verb: PairOut, options: PairOption = PairOption.NONE) -> None:
        """Send a pair control command as the operator. Raises PairvolError with the array's name."""
        try:
            await self.disks[lun].pair_control(verb, options)
        except (SessionError, CommandFailed) as error:
            raise PairvolError(f"{self._name}, LUN {lun}, {verb.name.replace('_', ' ')}: {error}") from None

    async def close(self) -> None:
        await self._session.logout()


class NodeFailed(ProcessFailed):
    """A cluster node exited, timed out or returned an error."""


class NodeHandle:
    """The controller's connection to a cluster node process. ``events`` collects the events that the node reports."""

    def __init__(self, site: Site, child: ChildProcess) -> None:
        self.site = site
        self.child = child
        self.events: list[Fields] = []
        self._answers: dict[int, asyncio.Future[Fields]] = {}
        self._last_id = 0
        self._message_received = asyncio.Condition()
        self._reading = asyncio.create_task(self._read())

    @classmethod
    async def start(cls, settings: NodeSettings, directory: Path, deadline: float) -> "NodeHandle":
        site = Site(settings.site)
        command = [sys.executable, "-m", "scripts.failover_drill.cluster_node", settings.to_json()]
        handle = cls(site, await ChildProcess.start(site.host, command, directory))
        try:
            await handle.wait_for({Event.READY}, deadline)
        except BaseException:
            await handle.end()
            raise
        return handle

    async def _read(self) -> None:
        while line := await self.child.read_line():
            fields = decode_line(line)
            async with self._message_received:
                if "answer" in fields:
                    waiting = self._answers.pop(fields["answer"], None)
                    if waiting is not None and not waiting.done():
                        waiting.set_result(fields)
                else:
                    assert len(self.events) < _EVENTS_MAX, "too many events from one node"
                    self.events.append(fields)
                self._message_received.notify_all()
        for waiting in self._answers.values():
            if not waiting.done():
                waiting.set_exception(NodeFailed(f"{self.child.name} exited:\n{self.child.log_tail()}"))
        async with self._message_received:
            self._message_received.notify_all()

    async def order(self, order: Order, deadline: float, **fields: object) -> Fields:
        """Send a request and return the response. Raises NodeFailed on an error or after ``deadline`` seconds."""
        self._last_id += 1
        answer: asyncio.Future[Fields] = asyncio.get_running_loop().create_future()
        self._answers[self._last_id] = answer
        await self.child.write_line(encode_line({"order": order, "id": self._last_id, **fields}))
        try:
            async with asyncio.timeout(deadline):
                result = await answer
        except TimeoutError:
            raise NodeFailed(f"{self.child.name} did not respond to '{order}' within {deadline:g} s") from None
        if "error" in result:
            raise NodeFailed(f"{self.child.name}: {order}: {result['error']}")
        return result

    def seen(self, names: set[Event], since: int = 0) -> Fields | None:
        """Return the first event in ``events[since:]`` whose type is in ``names``, or None."""
        return next((event for event in self.events[since:] if event["event"] in names), None)

    async def wait_for(self, names: set[Event], deadline: float, since: int = 0) -> Fields:
        """Wait until :meth:`seen` finds an event, and return it. Raises NodeFailed on exit or timeout."""
        try:
            async with asyncio.timeout(deadline), self._message_received:
                while (event := self.seen(names, since)) is None:
                    if self._reading.done():
                        raise NodeFailed(f"{self.child.name} exited:\n{self.child.log_tail()}")
                    await self._message_received.wait()
                return event
        except TimeoutError:
            wanted = " or ".join(sorted(names))
            raise NodeFailed(f"{self.child.name}: no '{wanted}' within {deadline:g} s") from None

    async def end(self) -> None:
        await self.child.end()
        self._reading.cancel()
        await asyncio.gather(self._reading, return_exceptions=True)
