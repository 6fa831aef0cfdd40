"""The binding of advice that discards data to the situation for which health has given it.

Such a command ends in ``--advice ID``, a digest of the command and of the epochs of its pairs. It is refused unless
health still gives advice with that ID. A local volume has no epoch, so its advice lasts as long as the finding.
"""

import hashlib
import re
from collections.abc import Callable
from dataclasses import replace

from storage_model.errors import UserError
from target.model.health.report import QUORUM_DISK, Health

_ID_DIGITS = 6
_CONFIRMATION = re.compile(r" --(accept|advice) \S+")
_DISCARDS_DATA = re.compile(r" --accept '?data:| --overwrite\b")


def list_commands(health: Health) -> list[str]:
    """Return the command lines that ``health`` advises, the most urgent first."""
    return list(dict.fromkeys(fix.command for finding in health.findings for fix in finding.fixes))


def rewrite_commands(health: Health, rewrite: Callable[[str], str]) -> Health:
    findings = []
    for finding in health.findings:
        fixes = tuple(replace(fix, command=rewrite(fix.command)) for fix in finding.fixes)
        findings.append(replace(finding, fixes=fixes))
    return replace(health, findings=tuple(findings))


def bind_command(health: Health, line: str) -> str:
    """Return the advised ``line``, with its ID if it discards data.

    In a chain of commands, the first has the ID, because it changes the epoch for the others.
    """
    if not _DISCARDS_DATA.search(line):
        return line
    first, separator, rest = line.partition(" && ")
    return f"{first} --advice {_identify(health, line)}{separator}{rest}"


def check_advice(health: Health, advice_id: str) -> None:
    """Raise UserError unless ``health`` gives the advice with this ID."""
    if not any(_identify(health, line) == advice_id for line in list_commands(health)):
        raise UserError(
            f"--advice {advice_id}: this advice is out of date, or is for another site, so nothing was changed",
            fix="run pairvol health at this site, and follow its present advice",
        )


def _identify(health: Health, line: str) -> str:
    line = _CONFIRMATION.sub("", line)
    words = set(line.split()[3:])
    named = [each for each in health.volumes if words & {each.name, each.pair, each.group}]

    # Each claim of a quorum disk changes its epoch, but not the data of its group.
    volumes = [each for each in named if each.kind != QUORUM_DISK] or named
    epochs = sorted((each.pair, each.epoch) for each in volumes if each.pair)
    return hashlib.sha256(f"{line} {epochs}".encode()).hexdigest()[:_ID_DIGITS]
