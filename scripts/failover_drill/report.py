"""The demo's output: a timeline of the figures followed by the checks, as text and as a JSON transcript."""

import asyncio
import json
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TextIO

from scripts.failover_drill.checks import Check, RaceSeries, Statuses, format_owner, owner_site
from scripts.failover_drill.node_protocol import Event, Fields
from scripts.failover_drill.scenario import (
    DATA_PAIRS,
    FAILURE,
    QUORUM,
    SITE_LOST,
    Figure,
    PairedVolume,
    Site,
    shown_state,
)
from storage_model.protocol.pair_status import PairStatus

_WIDTH = 100
_LABEL = 16
_MILLISECOND = 1e-3

_PAIR_NAMES = {pair.p_volume: pair.name for pair in DATA_PAIRS}

DESCRIPTIONS: dict[str, Callable[[Fields], str]] = {
    Event.RESERVE: lambda e: f"RESERVE: {e['status']} after {e['seconds'] / _MILLISECOND:.1f} ms",
    Event.JOINED: lambda e: "joined the cluster as a member",
    Event.MANAGED: lambda e: "wrote the cluster management data",
    Event.MOUNTED: lambda e: f"mounted volume data-{e['local']}, last record {e['last']}",
    Event.APPLICATION_STARTED: lambda e: f"application on {_PAIR_NAMES[e['volume']]} started at record {e['first']}",
    Event.APPLICATION_STOPPED: lambda e: f"application on {_PAIR_NAMES[e['volume']]} stopped at record {e['last']}",
    Event.APPLICATION_FAILED: lambda e: f"application on {_PAIR_NAMES[e['volume']]} failed: {e['reason']}",
    Event.ARMED: lambda e: f"split pair {QUORUM.name}",
    Event.PEER_LOST: lambda e: f"peer lost: {e['reason']}",
    Event.RESET: lambda e: "sent LOGICAL UNIT RESET to the quorum volume",
    Event.TAKEOVER: lambda e: f"takeover of {_PAIR_NAMES[e['volume']]}: {e['step']}",
    Event.TAKEOVER_REFUSED: lambda e: f"takeover of {_PAIR_NAMES[e['volume']]} rejected: {e['reason']}",
    Event.OWNERSHIP_LOST: lambda e: f"reservation renewal failed: {e['status']}",
    Event.QUORUM_LOST: lambda e: f"quorum volume unreachable: {e['reason']}",
    Event.RETIRED: lambda e: f"left the cluster: {e['reason']}",
    Event.BROKEN: lambda e: f"ERROR: {e['reason']}",
}
"""The timeline text of each node event. Events that are not listed are not shown."""


class OutputClosed(Exception):
    """The output pipe was closed. This is not a PairvolError, because it ends the demo instead of failing a check."""


class Palette:
    """ANSI colours. If ``on`` is false, text is returned unchanged."""

    def __init__(self, on: bool) -> None:
        self._on = on

    def _paint(self, code: str, text: str) -> str:
        return f"\x1b[{code}m{text}\x1b[0m" if self._on else text

    def heading(self, text: str) -> str:
        return self._paint("1;36", text)

    def good(self, text: str) -> str:
        return self._paint("32", text)

    def bad(self, text: str) -> str:
        return self._paint("1;31", text)

    def break_(self, text: str) -> str:
        return self._paint("1;33", text)

    def faint(self, text: str) -> str:
        return self._paint("2", text)

    def strong(self, text: str) -> str:
        return self._paint("1", text)


@dataclass(frozen=True, slots=True)
class TimelineEntry:
    """One line of the timeline: the component that acted (``who``), such as a host, and its action."""

    who: str
    text: str


def node_entries(events: Iterable[tuple[Site, Fields]]) -> list[TimelineEntry]:
    """Convert (site, event) tuples to timeline entries in chronological order."""
    ordered = sorted(events, key=lambda pair: float(pair[1]["at"]))
    return [
        TimelineEntry(site.host, DESCRIPTIONS[event["event"]](event))
        for site, event in ordered
        if event["event"] in DESCRIPTIONS
    ]


class Timeline:
    """The printer of the timeline, which also records it for the transcript. Printing may raise OutputClosed."""

    def __init__(self, stream: TextIO, colour: bool, pause_seconds: float = 0.0) -> None:
        self._stream = stream
        self._pause_seconds = pause_seconds
        self._palette = Palette(colour)
        self._began = time.monotonic()
        self._figures: list[dict[str, Any]] = []
        self._checks: list[Check] = []
        self._facts: dict[str, Any] = {}

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._began

    def _print(self, text: str = "") -> None:
        try:
            print(text, file=self._stream, flush=True)
        except BrokenPipeError:
            raise OutputClosed from None

    def _line(self, label: str, text: str) -> None:
        self._print(f"    {self._palette.faint(label.ljust(_LABEL))}{text}")

    def opening(self, **facts: object) -> None:
        """Print the introduction. ``facts`` are printed and also added to the transcript."""
        self._facts.update(facts)
        paint = self._palette
        self._print(
            paint.strong("pairvol demo") + ": two-site failover, with every component a process on this machine"
        )
        self._print()
        for site in Site:
            self._line(f"site {site}", f"{site.host}, {site.array}")
        self._line("pair roles", "P-VOL is the primary replica, S-VOL the secondary")
        self._line("pair states", "COPY copying, PAIR mirroring, PSUS and SSUS split, PSUE suspended by a fault")
        self._line("epoch", "the number of a pair's latest change of roles, state or owner")
        for name, value in facts.items():
            self._line(name, str(value))
        self._print()

    def part(self, title: str, *explanation: str) -> None:
        """Print the heading of a part of the demo."""
        self._print(self._palette.strong(title))
        for line in explanation:
            self._print(f"    {line}")
        self._print()

    def prompt(self, text: str) -> None:
        """Print an instruction for the user."""
        self._print(self._palette.strong(text))

    async def pause(self) -> None:
        """Give the user time to read the last step and compare it with the web UI."""
        await asyncio.sleep(self._pause_seconds)

    def progress(self, text: str) -> None:
        """Print a progress message before a slow step."""
        self._print(self._palette.faint(f"  … {text}"))

    def figure(
        self,
        figure: Figure,
        quorum: Statuses | None,
        entries: Iterable[TimelineEntry] = (),
        data: Iterable[tuple[PairedVolume, Statuses]] = (),
        title: str = "",
    ) -> None:
        """Print and record one figure: the quorum pair and its owner, the pairs in ``data``, and the entries.

        ``quorum`` is None in part 2, which has no quorum pair.
        """
        lines, pairs, at = list(entries), list(data), self.seconds
        title = title or figure.title
        paint = self._palette.break_ if figure in (FAILURE, SITE_LOST) else self._palette.heading
        head = f"{figure.name.ljust(11)}{title}"
        self._print(paint(head) + self._palette.faint(f"{at:.2f} s".rjust(max(_WIDTH - len(head), 9))))
        owner = owner_site(quorum or {})
        if quorum is not None:
            self._line(QUORUM.name, self._replicas(quorum))
            self._line("owner", format_owner(owner))
        for pair, statuses in pairs:
            self._line(pair.name, self._replicas(statuses))
        for line in lines:
            self._line(line.who, self._verdict(line.text))
        self._print()
        self._figures.append(
            {
                "figure": figure.name,
                "title": title,
                "at": round(at, 3),
                "owner": owner.host if owner else None,
                "quorum": quorum and _both_as_json(quorum),
                "data": {pair.name: _both_as_json(statuses) for pair, statuses in pairs},
                "told": [[line.who, line.text] for line in lines],
            }
        )

    def _replicas(self, statuses: Statuses) -> str:
        return "   ".join(self._replica(site, statuses[site]) for site in Site).rstrip()

    def _replica(self, site: Site, status: PairStatus | None) -> str:
        array = site.array
        if status is None:
            return f"{array}  {self._palette.bad('down')}" + " " * 20
        state = shown_state(status.role, status.state)
        role_and_state = self._palette.strong(f"{status.role.cci_label:5} {state:4}")
        return f"{array}  {role_and_state}  epoch {status.epoch:<4}  "

    def _verdict(self, text: str) -> str:
        if text.startswith("RESERVE: GOOD"):
            return self._palette.good(text)
        if text.startswith("RESERVE:"):
            return self._palette.break_(text)
        return self._palette.bad(text) if text.startswith("ERROR") else text

    def races(self, series: RaceSeries) -> None:
        """Print and record the summary of a series of races."""
        self._facts["races"] = {
            "races": series.races,
            "won": {f"site {site}": count for site, count in series.won.items()},
            "both": series.both,
            "nobody": series.neither,
            "refused": series.refused,
            "timed out": series.timed_out,
            "latency median ms": round(series.latency_median / _MILLISECOND, 2),
            "latency max ms": round(series.latency_max / _MILLISECOND, 2),
        }
        self._print(self._palette.heading(f"Races      {series.races} start races"))
        wins = "   ".join(f"site {site} won {count}" for site, count in series.won.items())
        self._line("winners", f"{wins}   both {series.both}   neither {series.neither}")
        self._line("RESERVE", f"rejected {series.refused}   timed out {series.timed_out}")
        median, longest = series.latency_median / _MILLISECOND, series.latency_max / _MILLISECOND
        self._line("latency", f"until both RESERVEs completed: median {median:.1f} ms, maximum {longest:.1f} ms")
        self._print()

    def proof(self, checks: Iterable[Check]) -> bool:
        """Print and record the checks. Return True if all have passed."""
        self._checks += checks
        self._print(self._palette.heading("Checks"))
        for check in self._checks:
            verdict = self._palette.good("  ok    ") if check.held else self._palette.bad("  FAILED")
            self._print(f"{verdict}  {check.name}")
            self._print(self._palette.faint(f"            {check.detail}"))
        held = all(check.held for check in self._checks)
        failed = sum(not check.held for check in self._checks)
        summary = f"all {len(self._checks)} checks passed" if held else f"{failed} of {len(self._checks)} checks FAILED"
        paint = self._palette.good if held else self._palette.bad
        self._print()
        self._print(paint(summary) + self._palette.faint(f", {self.seconds:.1f} s"))
        return held

    def write_json(self, path: Path, events: Iterable[tuple[Site, Fields]]) -> None:
        """Write the transcript to ``path``. Raises OSError."""
        path.write_text(self.json_text(events))

    def json_text(self, events: Iterable[tuple[Site, Fields]]) -> str:
        """Return the transcript as JSON text with a trailing newline."""
        ordered = sorted(events, key=lambda pair: float(pair[1]["at"]))
        transcript = {
            "version": 2,
            **self._facts,
            "seconds": round(self.seconds, 3),
            "passed": bool(self._checks) and all(check.held for check in self._checks),
            "figures": self._figures,
            "checks": [{"name": c.name, "held": c.held, "detail": c.detail} for c in self._checks],
            "events": [
                {"host": site.host, "site": site.value, **event, "at": round(event["at"] - self._began, 4)}
                for site, event in ordered
            ],
        }
        return json.dumps(transcript, indent=1) + "\n"


def _both_as_json(statuses: Statuses) -> dict[str, Any]:
    return {site.value: _as_json(statuses[site]) for site in Site}


def _as_json(status: PairStatus | None) -> dict[str, Any] | None:
    if status is None:
        return None
    return {
        "role": status.role.cci_label,
        "state": shown_state(status.role, status.state),
        "epoch": status.epoch,
        "owner": status.owner.initiator_name if status.owner else None,
    }
