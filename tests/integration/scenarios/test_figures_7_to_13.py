"""Figures 7-13 as golden transcripts of the failover drill, with run-dependent details removed.

One host gets a head start, so the winner is deterministic. After an intended change, regenerate the transcripts with
``PAIRVOL_REWRITE=1 pytest tests/integration/scenarios`` and review the diff.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from target.harness.processes import ROOT

TRANSCRIPTS = Path(__file__).with_name("transcripts")
REWRITE = os.environ.get("PAIRVOL_REWRITE") == "1"
DEADLINE = 120.0

# Machine-dependent text: durations, and the number of records that an application wrote.
VARYING = (
    (re.compile(r"after [\d.]+ ms"), "after … ms"),
    (re.compile(r"no heartbeat for [\d.]+ s"), "no heartbeat for … s"),
    (re.compile(r"(at|from|of|last) record \d+"), r"\1 record …"),
    (re.compile(r"^wrote \d+ records"), "wrote … records"),
    # Timing decides whether the loser is stopped before its writes are rejected, and which error
    # a lost connection produces.
    (re.compile(r"application on (\w+) (failed:|stopped at) .*"), r"application on \1 ended"),
    (re.compile(r"unreachable: .*"), "unreachable"),
    (re.compile(r"rejected: .*"), "rejected"),
)
# Just after the start, the initial copy may or may not be complete.
COPY_OR_PAIR = "COPY or PAIR"

CASES = [
    ("heartbeat", "a"),
    ("heartbeat", "b"),
    ("host-a", "a"),
    ("host-b", "a"),
    ("link", "a"),
    ("array-a", "a"),
    ("array-b", "a"),
]


def run_drill(failure: str, first: str, transcript: Path) -> dict[str, Any]:
    command = [sys.executable, "-m", "scripts.failover_drill", "--fail", failure, "--first", first, "--seed", "7"]
    result = subprocess.run(
        [*command, "--quorum-only", "--json", str(transcript)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )
    assert result.returncode == 0, f"{result.stdout}\n{result.stderr}"
    loaded: dict[str, Any] = json.loads(transcript.read_text())
    return loaded


def replica(array: int, status: dict[str, Any] | None, figure: str) -> str:
    if status is None:
        return f"array {array} down"
    if figure == "Failure":  # the survivor may have won the next epoch before the status was read
        return f"array {array} up"
    state = COPY_OR_PAIR if figure == "Start" and status["state"] in ("COPY", "PAIR") else status["state"]
    return f"array {array} {status['role']} {state} epoch {status['epoch']}"


def readable(transcript: dict[str, Any]) -> str:
    lines = [f"# {transcript['failure']}"]
    for figure in transcript["figures"]:
        number = figure["figure"]
        lines += ["", f"{number}: {figure['title']}"]
        for name, statuses in [("quorum0", figure["quorum"]), *figure["data"].items()]:
            replicas = (replica(30095, statuses["A"], number), replica(30096, statuses["B"], number))
            lines.append(f"  {name}: " + ", ".join(replicas))
        if number != "Failure":
            lines.append(f"  owner: {figure['owner'] or 'none'}")
        # Hosts run concurrently, so only the order per host is deterministic.
        for host, text in sorted(figure["told"], key=lambda told: str(told[0])):
            for pattern, replacement in VARYING:
                text = pattern.sub(replacement, text)
            lines.append(f"  {host}: {text}")
    lines += ["", "Checks"]
    lines += [f"  {'ok' if check['held'] else 'FAILED'} {check['name']}" for check in transcript["checks"]]
    return "\n".join(lines) + "\n"


@pytest.mark.slow
@pytest.mark.parametrize(("failure", "first"), CASES)
def test_drill_matches_the_golden_transcript(failure: str, first: str, tmp_path: Path) -> None:
    text = readable(run_drill(failure, first, tmp_path / "transcript.json"))
    golden = TRANSCRIPTS / f"{failure}-first-{first}.txt"
    if REWRITE:
        golden.write_text(text)
    assert text == golden.read_text()
