"""An operator of active/active pairs, who runs the real ``pairvol``, knows only its output, and follows its advice."""

import argparse
import functools
import re
import sys
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

from storage_model.errors import PairvolError
from target.api.commands.pair import PAIR_RESYNC, PAIR_SPLIT
from target.cli.arguments import parse_arguments
from target.cli.table import load_commands
from target.command_framework.portal_command import run_with_cdbs
from target.management.pair_control.commands import resync, split
from target.runtime.output import streams
from target.runtime.output.streams import LiveOutput
from tests.campaigns.simulation.arrays import IQN, PORTAL, SimulatedArray
from tests.campaigns.simulation.oracle import Oracle
from tests.campaigns.simulation.sites import SimulatedSites

CREATE = "cci paircreate"
SPLIT = "cci pairsplit"
RESYNC = "cci pairresync"
TAKEOVER = "cci horctakeover"
DELETE = "cci pairsplit -S"

load_commands("cci", "pair", "status")  # an import within a run would escape the patches of ``print``
_PRINTING_PREFIXES = (
    "target.cli.commands",
    "target.command_framework.command",
    "target.command_framework.client",
    "target.health.cli",
)
_PRINTING_MODULES = [each for name, each in sys.modules.items() if name.startswith(_PRINTING_PREFIXES)]
_WITH_CDBS = {
    PAIR_SPLIT.name: run_with_cdbs(PAIR_SPLIT, split, lambda result: ""),
    PAIR_RESYNC.name: run_with_cdbs(PAIR_RESYNC, resync, lambda result: ""),
}
"""The commands that run in the array. These arrays have no management, so the same logic sends CDBs instead."""
_UNREACHABLE = 242
_TAKEOVER_SUCCEEDED = (0, 1, 2, 4)
_PROTECTED = "failover-ready: after a link loss, the array that wins the tiebreak at the witness continues"
_ADVISED_OPTION = re.compile(r"\b(?:use|take over with) (--force|--incomplete)\b|run pairvol pair takeover ")
_ADVISED_RESYNC = re.compile(
    r"^(?!If it stays suspended).*pairvol pair resync \S+ (--from \S+(?: --incomplete)?)$", re.MULTILINE
)


@dataclass(frozen=True)
class Reply:
    """The exit status and the output of one ``pairvol`` command."""

    status: int
    text: str


@functools.cache
def _parse(array: str, command: str) -> argparse.Namespace:
    args = parse_arguments(["--array", f"iscsi://{array}:{PORTAL}/{IQN}", *command.split()], "pairvol")
    if args.verb in _WITH_CDBS:
        args.command = replace(args.command, run_at_portal=_WITH_CDBS[args.verb])
        args.command.prepare(args)
    return args


class CliOperator:
    """The operator. ``group`` has the pairs of the consistency group. Only one command may run at a time."""

    def __init__(self, sites: SimulatedSites, oracle: Oracle) -> None:
        self._sites = sites
        self._oracle = oracle
        self._journal = sites.journal
        self.group = sites.features.group

    @property
    def names(self) -> tuple[str, ...]:
        """The group, or else the pairs."""
        return ("group",) if len(self.group) > 1 else self._sites.features.pairs

    async def run(self, array: SimulatedArray, command: str) -> Reply:
        """Run ``pairvol COMMAND`` at an array."""
        lines: list[str] = []

        async def main() -> int:
            try:
                args = _parse(array.name, command)
                return await args.command.log_in_and_run(args)
            except PairvolError as error:
                lines.append(str(error))
                return _UNREACHABLE

        def collect(text: str = "", **_: Any) -> None:
            lines.extend(text.splitlines())

        with ExitStack() as patches:
            for module in _PRINTING_MODULES:
                patches.enter_context(patch.object(module, "print", collect, create=True))
            patches.enter_context(patch.object(streams, "_is_terminal", lambda stream: False))  # plain text
            patches.enter_context(patch.object(LiveOutput, "show"))  # progress lines would reach the real terminal
            status = await self._sites.operator.start(main())
        self._journal.note("operator", array.name, f"pairvol {command}: exit status {status}")
        self._journal.outcomes[f"pairvol {_parse(array.name, command).verb}"] += 1
        for line in lines:
            self._journal.note("log", "pairvol", line)
        if any("run pairvol volume accept" in line for line in lines):
            self._sites.accept_half_copies()
        return Reply(status, "\n".join(lines))

    async def is_protected(self, array: SimulatedArray) -> bool:
        """Return True if the array's status says that all pairs survive the loss of either array."""
        reply = await self.run(array, "cci pairdisplay -v")
        return reply.text.count(_PROTECTED) == len(self._sites.features.pairs)

    async def insist(self, array: SimulatedArray, verb: str, name: str) -> bool:
        """Run a command, and add each option that a refusal advises. Return True if pairvol reports success."""
        options: list[str] = []
        while True:
            if verb == DELETE:
                self._oracle.on_release_sent()
            if verb == TAKEOVER and options == ["--force"]:
                await self._accept_risk_of_takeover(array, name)
            if "--incomplete" in options:
                self._sites.images.accept_incomplete(array.name)
            reply = await self.run(array, " ".join((verb, name, *options)))
            if reply.status in (_TAKEOVER_SUCCEEDED if verb == TAKEOVER else (0,)):
                return True
            advice = _ADVISED_OPTION.search(reply.text)
            if advice is None or (option := advice[1] or "--force") in options:
                return False
            options.append(option)

    async def _accept_risk_of_takeover(self, array: SimulatedArray, name: str) -> None:
        """Excuse lost writes if a replica only may be stale. One that is known to be stale must get a new WWID."""
        if "may be stale" in (await self.run(array, f"cci pairdisplay {name}")).text:
            self._oracle.excuse("forced takeover of a replica that may be stale")

    async def repair(self, array: SimulatedArray) -> None:
        """Do what the array's status advises, and create or resync the pairs that were deleted or split."""
        for name in self.names:
            text = (await self.run(array, f"cci pairdisplay {name}")).text
            if rebuild := re.search(r"^To rebuild .*: pairvol (pair resync .*)", text, re.MULTILINE):
                await self.run(array, f"{rebuild[1]} --force")
            elif "&& pairvol cci paircreate" in text:
                self._oracle.excuse("pairvol has announced that the new pair discards data")
                await self.insist(array, DELETE, name)
            elif advice := _ADVISED_RESYNC.search(text):
                await self._resync(array, name, f"{advice[1]} --force", text)
            elif re.search(r"\(L\).*SMPL", text):
                await self._for_each_pair(array, CREATE, name, "--overwrite")
            elif re.search(r"\(L\).*P-VOL PSUS", text):
                await self._for_each_pair(array, RESYNC, name)

    async def _resync(self, array: SimulatedArray, name: str, options: str, text: str) -> None:
        if "SPLIT BRAIN" in text or "--incomplete" in options:
            self._oracle.excuse("pairvol has announced that the resync discards data")
        await self._for_each_pair(array, "pair resync", name, options)

    async def _for_each_pair(self, array: SimulatedArray, verb: str, name: str, options: str = "") -> None:
        """Run a command on a pair or a group. If a group rejects it, run it on each of the group's pairs."""
        if (await self.run(array, f"{verb} {name} {options}")).status and name == "group":
            for pair in self.group:
                await self.run(array, f"{verb} {pair} {options}")
