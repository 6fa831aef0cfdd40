"""The binding of advice that discards data to the situation for which health has given it.

Such a command ends in ``--advice ID``, a digest of the command and of the epochs of its pairs. It is refused unless
health still gives advice with that ID. A local volume has no epoch, so its advice lasts as long as the finding.
"""

import hashlib
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from storage_model.errors import UserError
from target.api.health_report import QUORUM_DISK, Health, VolumeHealth

_ID_DIGITS = 6
_CONFIRMATION = re.compile(r" --(accept|advice) \S+")
_DISCARDS_DATA = re.compile(r" --accept '?data:| --overwrite\b|^pairvol volume .* --accept '?(snapshots|host_disk):")


def list_commands(health: Health) -> list[str]:
    """Return the command lines that ``health`` advises, the most urgent first."""
    return list(dict.fromkeys(fix.command for finding in health.findings for fix in finding.fixes))


def rewrite_commands(health: Health, rewrite: Callable[[str], str]) -> Health:
    findings = []
    for finding in health.findings:
        fixes = tuple(replace(fix, command=rewrite(fix.command)) for fix in finding.fixes)
        findings.append(replace(finding, fixes=fixes))
    return replace(health, findings=tuple(findings))


class Binder:
    """The IDs of the advice in one ``health``. It indexes the epochs, because each volume may have advice."""

    def __init__(self, health: Health) -> None:
        self._health = health

    def bind(self, line: str) -> str:
        """Return the advised ``line``, with its ID if it discards data.

        In a chain of commands, the first has the ID, because it changes the epoch for the others.
        """
        if not _DISCARDS_DATA.search(line):
            return line
        first, separator, rest = line.partition(" && ")
        return f"{first} --advice {self.identify(line)}{separator}{rest}"

    def identify(self, line: str) -> str:
        """Return the ID of the advised ``line``: a digest of its command and of the epochs of its pairs."""
        line = _CONFIRMATION.sub("", line)
        # Both sites of a partition advise the same takeover, each for itself.
        site = self._health.sites[0].name if line.startswith("pairvol pair takeover ") else ""
        # The site that has ordered a removal no longer knows the pair.
        words = [] if line.startswith("pairvol volume remove ") else line.split()[3:]
        named = [each for word in words for each in self._volumes.get(word, ())]

        # Each claim of a quorum disk changes its epoch, but not the data of its group.
        volumes = [each for each in named if each.kind != QUORUM_DISK] or named
        epochs = sorted({(each.pair, each.epoch) for each in volumes if each.pair})
        return hashlib.sha256(f"{site} {line} {epochs}".encode()).hexdigest()[:_ID_DIGITS]

    @cached_property
    def _volumes(self) -> dict[str, list[VolumeHealth]]:
        """The volumes that each name selects."""
        selected: dict[str, list[VolumeHealth]] = {}
        for volume in self._health.volumes:
            for name in {volume.name, volume.pair, volume.group}:
                selected.setdefault(name, []).append(volume)
        return selected


def check_advice(health: Health, advice_id: str) -> None:
    """Raise UserError unless ``health`` gives the advice with this ID."""
    if advice_id not in map(Binder(health).identify, list_commands(health)):
        raise UserError(
            f"--advice {advice_id}: this advice is out of date, or is for another site, so nothing was changed",
            fix="run pairvol health at this site, and follow its present advice",
        )
