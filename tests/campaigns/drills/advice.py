"""An operator who confirms warnings, and runs the commands that ``pairvol health`` advises as they are printed."""

import argparse
import asyncio
import json
import re
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from target.cli.table import load_commands
from target.command_framework.syntax import Syntax
from target.testing.harness.processes import ProcessResult
from tests.campaigns.drills.installation import Installation, Property, Violation
from tests.support.managed_sites import ManagedSite

_CONFIRMATIONS = ("--accept", "--force", "--overwrite", "--incomplete", "--takeover")
_SELF_HEALING_SECONDS = 2.0
"""Time for which the findings must stay the same before the operator follows their advice."""
_STUCK_SECONDS = 25.0
"""Time after which findings that stay the same count as permanent."""
_RECOVERY_SECONDS = 120.0
_MAX_ATTEMPTS = 2


def has_option(line: str, flag: str) -> bool:
    """Return True if the command of the valid command line ``line`` has the option ``flag``."""
    (command,) = (each for each in load_commands(line.split()[0]) if f"{line} ".startswith(f"{each.name} "))
    parser = argparse.ArgumentParser()
    command.declare(parser)
    return flag in Syntax(command.name, parser, {}).options


def is_success(line: str, done: ProcessResult) -> bool:
    if line.startswith("volume accept"):  # 1 means that the store is accepted, but its replica needs a resync
        return done.status in (0, 1)
    return done.status == 0


def find_confirmation(line: str, refusal: str) -> str:
    """Return the option that ``refusal`` advises to add to ``line``, or "". Advice for other commands is ignored."""
    text = re.sub(rf"pairvol (?!{' '.join(line.split()[:2])})[^;,\n]*", "", refusal)
    if accepts := [each for each in re.findall(r"--accept [^\s;,]+", text) if f"{each} " not in f"{line} "]:
        return " ".join(accepts)
    return next((each for each in _CONFIRMATIONS if each in text and each not in line and has_option(line, each)), "")


async def run_confirmed(installation: Installation, site: ManagedSite, line: str, warning: str = "") -> ProcessResult:
    """Run ``line``, and repeat it with each confirmation that a refusal advises. ``warning`` came with the line."""
    while True:
        done = await installation.cli(site, line)
        if is_success(line, done) or not (option := find_confirmation(line, done.error)):
            break
        line = f"{line} {option}"
        warning = f"{warning} {done.output} {done.error}"
    if is_success(line, done) and any(each in line for each in _CONFIRMATIONS):
        installation.accept_losses(line, warning)
    return done


@dataclass(frozen=True)
class _Advice:
    site: str
    condition: str
    command: str


def _holds(installation: Installation, condition: str, is_only_choice: bool, lost_site: str) -> bool:
    """Return True if the operator knows that ``condition`` is true. An unknown "If" is false."""
    condition = re.sub(r"^Stop the hosts that have used \w+\. ", "", condition)  # a drill's hosts have no cache
    if source := re.search(r"keep the data of (\w+)", condition):
        return is_only_choice or source[1] == installation.good_site
    if disk := re.match(r"If the (?:disk|volume|store) at (\w+) is lost", condition):
        return disk[1] == installation.lost_disk_site
    if site := re.match(r"If (\w+) is certainly off", condition):
        return site[1] == lost_site
    if re.match(r"If \w+ lacks data that the point has", condition):
        return installation.is_vault_best
    if re.match(r"If the (later data|data at \w+) is the one to keep|If no better copy exists", condition):
        return not installation.is_vault_best
    if condition == "If it is no longer needed":  # a damaged snapshot
        return True
    return not condition.startswith(("If", "To free", "To serve that disk")) or bool(
        re.match(r"If it (was interrupted|stays suspended)|If .* shows this fingerprint", condition)
    )


def _list_advice(installation: Installation, site: str, finding: dict[str, Any], lost_site: str) -> Iterator[_Advice]:
    sources = [fix for fix in finding["fixes"] if "keep the data of" in fix["condition"]]
    for fix in finding["fixes"]:
        condition = fix["condition"]
        # The hosts of a drill attach their volumes without the setup script.
        command = re.sub(r"^(pairvol .*) --script .*", r"\1", fix["command"])
        holds = installation.judge_advice(condition, command)
        if holds is None:
            holds = _holds(installation, condition, len(sources) == 1, lost_site)
        if command.startswith("pairvol") and holds:
            named = re.search(r"(?:^At|, at|run at) (berlin|paris|oslo)", condition)
            where = installation.good_site if "site that has the data" in condition else named[1] if named else site
            yield _Advice(where, condition, command)


async def _check_confirmations(installation: Installation, advice: _Advice) -> None:
    """Raise Violation if the advice accepts a loss that its plan lacks, or could discard data at a later time."""
    line = advice.command.partition(" && ")[0].removeprefix("pairvol ")  # the later commands have no plan yet
    if "--force" in line:
        raise Violation(Property.RECOVERS, f"`{line}` accepts every loss")
    if "--accept data:" in advice.command and "--advice" not in line:
        raise Violation(Property.RECOVERS, f"`{line}` is not bound to an epoch")
    if not (accepted := set(re.findall(r"--accept (\S+)", line))):
        return

    done = await installation.cli(installation.get_site(advice.site), f"{line} --dry-run --json")
    if done.status == 0 and (plan := json.loads(done.output))["is_changed"]:
        planned = {f"{loss['kind']}:{loss['object']}" for loss in plan["losses"]}
        if not accepted <= planned:
            raise Violation(Property.RECOVERS, f"`{line}` accepts more than its losses, {sorted(planned)}")


async def _follow(installation: Installation, advice: _Advice) -> str:
    """Run the advised commands. Return "", or the refusal."""
    if advice.condition:  # and not the operator's own, interrupted command
        await _check_confirmations(installation, advice)
    for command in advice.command.split(" && "):
        line = command.removeprefix("pairvol ")
        done = await run_confirmed(installation, installation.get_site(advice.site), line, advice.condition)
        if not is_success(line, done):
            return f"`{line}` is refused: {done.error.strip()}"
    return ""


async def take_over(installation: Installation, here: ManagedSite, lost_site: str) -> None:
    """Run the takeovers that health advises at ``here`` for the case that ``lost_site`` is certainly off."""
    for finding in (await installation.query(here, "health"))["findings"]:
        for advice in _list_advice(installation, here.site, finding, lost_site):
            if "certainly off" in advice.condition:
                await _follow(installation, advice)


async def recover(installation: Installation, interrupted: str) -> None:
    """Follow the advice of the sites until only inevitable findings are left. Raises Violation if others stay.

    ``interrupted`` is a failed command line, which the operator repeats if a finding says so.
    """
    attempts: Counter[_Advice] = Counter()
    refusals: dict[_Advice, str] = {}
    started_at = changed_at = time.monotonic()
    previous: set[str] = set()
    while findings := await _list_findings(installation):
        now = time.monotonic()
        texts = {f"{each['subject']}: {each['text']}" for _, each in findings}
        if texts != previous:
            installation.log("\n    ".join(["findings:", *(_describe(*each) for each in findings)]))
            previous = texts
            changed_at = now
        lost_site = installation.lost_site
        advised = [each for site, finding in findings for each in _list_advice(installation, site, finding, lost_site)]
        is_exhausted = all(attempts[each] >= _MAX_ATTEMPTS for each in advised)
        is_settled = is_exhausted and now - changed_at > _SELF_HEALING_SECONDS
        if is_settled and all(installation.is_inevitable(each) for _, each in findings):
            return
        if interrupted and any("repeat" in str(finding) for _, finding in findings):
            advised.insert(0, _Advice(installation.here.site, "", interrupted))
        if now - changed_at > _STUCK_SECONDS or now - started_at > _RECOVERY_SECONDS:
            refused = {refusals[each] for each in advised if refusals.get(each)}
            raise Violation(Property.RECOVERS, "; ".join([*sorted(texts), *sorted(refused)]))
        advice = min(advised, key=attempts.__getitem__, default=None)
        if advice is not None and attempts[advice] < _MAX_ATTEMPTS and now - changed_at > _SELF_HEALING_SECONDS:
            attempts[advice] += 1
            refusals[advice] = await _follow(installation, advice)
            changed_at = changed_at if refusals[advice] else time.monotonic()
        await asyncio.sleep(min(3.0, 0.7 + (now - changed_at) / 2))


def _describe(site: str, finding: dict[str, Any]) -> str:
    fixes = (f"{fix['condition']}: {fix['command']}" for fix in finding["fixes"])
    return "; ".join((f"[{site}] {finding['subject']}: {finding['text']}", finding["detail"], *fixes))


async def _list_findings(installation: Installation) -> list[tuple[str, Any]]:
    """Let the hosts log in again and rescan, and return each finding with the site that reports it."""
    findings = []
    for site in installation.running_sites:
        for volume in (installation.db, installation.other):
            await volume.host.find_path(site, volume.lun)
    for site in installation.monitored_sites:
        health = await installation.query(site, "health")
        findings += [(site.site, each) for each in health["findings"]]
    return findings
