"""The contract that every changing command keeps, checked for each invocation on the simulated installation.

1. ``--dry-run`` changes nothing, and predicts the command's refusal and its ``is_changed``.
2. The command needs ``--force`` if and only if its plan has losses. Without it, it changes nothing.
3. If data or a snapshot is gone afterwards, the plan had such a loss.
4. Unless the command is in ``ACTIONS``, its repetition succeeds, changes nothing, and reports that.

``python -m tests.campaigns.simulation.management.contract [NAME ...]`` prints the violations of these invocations, or
of all.
"""

import asyncio
import json
import sys
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from target.cli.table import load_commands
from target.command_framework.client import ApiCommand
from tests.campaigns.simulation.management.cell import CellFailed, Lab
from tests.campaigns.simulation.management.invocations import INVOCATIONS, Invocation
from tests.campaigns.simulation.management.observation import State, observe, read_wwids
from tests.campaigns.simulation.management.world import World
from tests.campaigns.simulation.management.writer import Writer

_SETTLE_SECONDS = 3.0

ACTIONS = {
    "snapshot": "a snapshot has the data of one moment, so an older one with its name is not the desired result",
    **dict.fromkeys(
        ("restore", "restore-local", "restore-secondary", "restore-cluster", "restore-cluster-secondary"),
        "each restore undoes the writes since the previous one",
    ),
    **dict.fromkeys(("backup-run", "backup-run-secondary"), "each run adds a recovery point"),
    **dict.fromkeys(
        ("backup-restore", "backup-restore-active-active", "backup-restore-local"),
        "each restore undoes the writes since the previous one",
    ),
    **dict.fromkeys(("backup-restore-as", "backup-promote"), "a volume with the name may have other data by now"),
    "backup-verify": "each verification reads the data again",
    "rekey-link": "each rotation generates new credentials",
    "reconnect": "it replaces the connection",
}
"""The invocations that request an event instead of a state, each with the reason."""

_NEEDS_HISTORY = {"host-remove"}
"""The event history, which the simulator lacks, tells their repetition from a typing error."""

_NOT_INTERRUPTED = (
    Invocation("reload", "config reload"),
    Invocation("throttle", "pair throttle log 1M"),
    Invocation("resync-from", "pair resync log --from berlin --force --wait", prepare=("pair split log",)),
    Invocation(
        "portal-order", "site set --portal 127.0.0.3 127.0.0.1", prepare=("site set --portal 127.0.0.1 127.0.0.3",)
    ),
    Invocation("reconnect", "site reconnect"),
    Invocation("schedule-off", "snapshot schedule log --off", prepare=("snapshot schedule log --every 1h --keep 2",)),
)
_API_COMMANDS = {each.name for each in load_commands() if isinstance(each, ApiCommand)}
CHECKED = tuple(each for each in (*INVOCATIONS, *_NOT_INTERRUPTED) if each.command in _API_COMMANDS)


class _Reply(NamedTuple):
    """The exit status of a command, and its result, plan or error."""

    status: int
    document: dict[str, Any]

    @property
    def outcome(self) -> tuple[int, object]:
        return self.status, self.document.get("code") or self.document["is_changed"]


class _Check:
    def __init__(self, world: World, host: dict[str, Any], invocation: Invocation) -> None:
        self._world = world
        self._writer = Writer(world, host)
        self._invocation = invocation
        self._line = ""
        self._wwids: dict[str, str] = {}

    async def run(self) -> None:
        world = self._world
        await world.must("pair swap db")  # either site may have taken over when both stopped
        await world.must("pair wait db protected")
        await self._write()
        self._line = line = await self._invocation.prepare_in(world)
        await self._write()
        self._wwids = await read_wwids(world)

        before = await self._observe()
        plan = await self._pairvol(f"{line} --dry-run")
        assert plan.status == 0, f"the dry run fails: {plan}"
        if plan.document["losses"]:
            refusal = await self._pairvol(line.replace(" --force", ""))
            assert refusal.outcome == (2, "needs_force"), f"without --force: {refusal}"
        assert await self._observe() == before, "a dry run or a refusal has changed something"

        accepts = "".join(f" --accept {loss['kind']}:{loss['object']}" for loss in plan.document["losses"])
        result = await self._pairvol(line.replace(" --force", "") + accepts)
        assert result.outcome == plan.outcome, f"the dry run gave {plan}, but the command {result}"
        after = await self._observe()
        assert result.document["is_changed"] or after == before, "a change was not reported"
        unlisted = _list_destroyed(before, after) - {loss["kind"] for loss in plan.document["losses"]}
        assert not unlisted, f"the plan lacks a loss of {unlisted}: {plan}"
        if self._invocation.name not in _NEEDS_HISTORY:
            await self._check_repetition(after)

    async def _check_repetition(self, before: State) -> None:
        line = self._line
        plan = await self._pairvol(f"{line} --dry-run")
        result = await self._pairvol(line)
        assert result.outcome == plan.outcome, f"repeated, the dry run gave {plan}, but the command {result}"
        is_idempotent = result.outcome == (0, False)
        assert is_idempotent is (self._invocation.name not in ACTIONS), f"the repetition gave {result}, after {plan}"
        assert not is_idempotent or await self._observe() == before, "the repetition has changed something"

    async def _pairvol(self, line: str) -> _Reply:
        reply = await self._world.pairvol(f"{line} --json", self._invocation.site)
        return _Reply(reply.status, json.loads(reply.output))

    async def _write(self) -> None:
        self._writer.start()
        await asyncio.sleep(1.0)
        await self._writer.stop()

    async def _observe(self) -> State:
        """Return the settled state, including the stored settings and credentials."""
        await asyncio.sleep(_SETTLE_SECONDS)
        state = await observe(self._world, self._writer, self._wwids)
        for site in self._world.sites.values():
            for file in (site.disk.root / "secrets").iterdir():
                state[f"{site.name}: file {file.name}"] = _read_settings(file)
        return state


def _read_settings(file: Path) -> str:
    """Return the text of a generated file, without the catalog's history, in which even a repetition is recorded."""
    text = file.read_text()
    return str(json.loads(text).get("catalog")) if file.name == "catalog.json" else text


def _list_destroyed(before: State, after: State) -> set[str]:
    """Return the kinds of loss that the difference between two states shows."""
    kinds = set()
    for subject, value in before.items():
        now = after.get(subject)
        if ": snapshot " in subject and now is None:
            kinds.add("snapshots")
        if subject.endswith("files with data") and len((now or "").split()) < len(value.split()):
            kinds.add("data")
        if ": volume " in subject and "new WWID" in (now or ""):
            kinds.add("data")
    return kinds


def main(names: list[str]) -> int:
    failures = 0
    with TemporaryDirectory(prefix="pairvol-contract-") as directory:
        lab = Lab(Path(directory))
        for invocation in (each for each in CHECKED if not names or each.name in names):
            try:
                lab.run_scenario(partial(lambda each, world: _Check(world, lab.host, each).run(), invocation))
            except CellFailed as error:
                print(f"{invocation.name}: {error}")
                failures += 1
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
