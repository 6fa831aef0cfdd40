"""A host's IOPS over time with labelled phases, and its text alternative. ``plots.py`` draws it."""

from dataclasses import dataclass

from scripts.benchmark.chart import format_figure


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


def describe(timeline: Timeline) -> str:
    """Return the chart's text alternative, with one line for each phase."""
    lines = (f"{each.name}: {format_figure(each.iops)} IOPS for {each.seconds:.1f} s." for each in timeline.phases)
    return "\n".join(("Line chart of a host's write IOPS over time.", *lines))
