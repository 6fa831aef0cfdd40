"""The binding of advice that discards data to the situation for which health has given it.

Such a command ends in ``--advice ID``, a digest of the command and of the epochs of its pairs. It is refused unless
health still gives advice with that ID. A local volume has no epoch, so its advice lasts as long as the finding.
"""

import hashlib
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from storage_model.errors import UserError
from target.api.advice import TAKEOVER, Fix, format_chain
from target.api.health_report import QUORUM_DISK, Health, VolumeHealth

_ID_DIGITS = 6


def list_fixes(health: Health) -> list[Fix]:
    """Return the fixes that ``health`` advises, the most urgent first."""
    return [fix for finding in health.findings for fix in finding.fixes]


def replace_fixes(health: Health, change: Callable[[Fix], Fix]) -> Health:
    findings = (replace(finding, fixes=tuple(map(change, finding.fixes))) for finding in health.findings)
    return replace(health, findings=tuple(findings))


class Binder:
    """The IDs of the advice in one ``health``. It indexes the epochs, because each volume may have advice."""

    def __init__(self, health: Health) -> None:
        self._health = health

    def bind(self, fix: Fix) -> Fix:
        """Return ``fix``, with its ID in the command line if it discards data."""
        if not any(request.discards_data for request in fix.requests):
            return fix
        return replace(fix, command=format_chain(fix.requests, self.identify(fix)))

    def identify(self, fix: Fix) -> str:
        """Return the ID of a ``fix`` that has requests: a digest of those and of the epochs of their pairs."""
        line = format_chain(replace(request, accepted=()) for request in fix.requests)
        command = fix.requests[0].command

        # Both sites of a partition advise the same takeover, each for itself.
        site = self._health.sites[0].name if command == TAKEOVER else ""
        # The site that has ordered a removal no longer knows the pair.
        names = () if command == "volume remove" else fix.operands
        named = [each for name in names for each in self._volumes.get(name, ())]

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
    binder = Binder(health)
    if not any(fix.requests and binder.identify(fix) == advice_id for fix in list_fixes(health)):
        raise UserError(
            f"--advice {advice_id}: this advice is out of date, or is for another site, so nothing was changed",
            fix="run pairvol health at this site, and follow its present advice",
        )
