"""A host's IOPS over time with labelled phases, and its line chart as SVG, in the colours of ``chart``."""

import math
from dataclasses import dataclass

from scripts.benchmark.chart import PAIRVOL_COLOUR, WIDTH, format_figure, wrap_in_document

_HEIGHT = 320
_LEFT = 64
_RIGHT = WIDTH - 16
_TOP = 48
_BOTTOM = _HEIGHT - 44
_MAX_IOPS_STEPS = 6
_MAX_TIME_STEPS = 12
_GREY = "#8c959f"
_EVENT_COLOUR = "#d4820a"


@dataclass(frozen=True, slots=True)
class Phase:
    """A part of a timeline with its mean IOPS. It starts when the previous one ends. An event is highlighted."""

    name: str
    seconds: float
    iops: float
    is_event: bool


@dataclass(frozen=True, slots=True)
class Timeline:
    """The phases of a run, and its IOPS in consecutive samples of ``sample_seconds``."""

    phases: tuple[Phase, ...]
    sample_seconds: float
    iops: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class _Axis:
    """A scale from 0 at the coordinate ``start`` to ``limit`` at ``end``, with a label at each ``step``."""

    start: int
    end: int
    limit: float
    step: int

    def locate(self, value: float) -> float:
        return round(self.start + (self.end - self.start) * value / self.limit, 1)

    def list_labels(self) -> range:
        return range(0, math.floor(self.limit) + 1, self.step)


def describe(timeline: Timeline) -> str:
    """Return the chart's text alternative, with one line for each phase."""
    lines = (f"{each.name}: {format_figure(each.iops)} IOPS for {each.seconds:.1f} s." for each in timeline.phases)
    return "\n".join(("Line chart of a host's write IOPS over time.", *lines))


def draw(timeline: Timeline) -> str:
    """Return the SVG document."""
    seconds = sum(phase.seconds for phase in timeline.phases)
    time_axis = _Axis(_LEFT, _RIGHT, seconds, _choose_step(seconds, _MAX_TIME_STEPS))
    peak = max(1, *timeline.iops)
    step = _choose_step(peak, _MAX_IOPS_STEPS)
    iops_axis = _Axis(_BOTTOM, _TOP, math.ceil(peak / step) * step, step)
    points = " ".join(
        f"{time_axis.locate((number + 0.5) * timeline.sample_seconds)},{iops_axis.locate(iops)}"
        for number, iops in enumerate(timeline.iops)
    )
    line = f'<polyline points="{points}" fill="none" stroke="{PAIRVOL_COLOUR}" stroke-width="2"/>'
    elements = *_draw_phases(timeline, time_axis), *_draw_axes(time_axis, iops_axis), line
    return wrap_in_document(elements, _HEIGHT, describe(timeline))


def _choose_step(limit: float, max_steps: int) -> int:
    """Return the smallest of 1, 2, 5, 10, 20 and so on that reaches ``limit`` in ``max_steps``."""
    steps = (digit * int(10**power) for power in range(9) for digit in (1, 2, 5))
    return next(step for step in steps if step * max_steps >= limit)


def _draw_phases(timeline: Timeline, time_axis: _Axis) -> list[str]:
    """Return the labels, and the bands of the events. Events have a row of their own, because they can be short."""
    elements = []
    elapsed = 0.0
    for phase in timeline.phases:
        left = time_axis.locate(elapsed)
        middle = time_axis.locate(elapsed + phase.seconds / 2)
        elapsed += phase.seconds
        if phase.is_event:
            band = f'x="{left}" y="20" width="{time_axis.locate(elapsed) - left:.1f}" height="{_BOTTOM - 20}"'
            elements += [
                f'<rect {band} fill="{_EVENT_COLOUR}" fill-opacity="0.2"/>',
                f'<text x="{middle}" y="14" text-anchor="middle" font-weight="bold">{phase.name}</text>',
            ]
        else:
            elements.append(f'<text x="{middle}" y="37" text-anchor="middle" font-size="12">{phase.name}</text>')
    return elements


def _draw_axes(time_axis: _Axis, iops_axis: _Axis) -> list[str]:
    elements = [
        '<text x="0" y="14">IOPS</text>',
        f'<text x="{(_LEFT + _RIGHT) // 2}" y="{_HEIGHT - 4}" text-anchor="middle">seconds</text>',
    ]
    for iops in iops_axis.list_labels():
        y = iops_axis.locate(iops)
        elements += [
            f'<line x1="{_LEFT}" y1="{y}" x2="{_RIGHT}" y2="{y}" stroke="{_GREY}" stroke-opacity="0.4"/>',
            f'<text x="{_LEFT - 8}" y="{y}" dy="5" text-anchor="end">{iops:,}</text>',
        ]
    for seconds in time_axis.list_labels():
        elements.append(
            f'<text x="{time_axis.locate(seconds)}" y="{_BOTTOM + 20}" text-anchor="middle">{seconds}</text>'
        )
    return elements
