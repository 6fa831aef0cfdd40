"""Draw the charts of the published results as SVG. Only this module needs the extra ``charts``."""

from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

from scripts.benchmark import chart, timeline
from scripts.benchmark.chart import Contender, format_figure
from scripts.benchmark.report import BAR_CHART, PUBLISHED, TIMELINE_CHART, Report

_ROOT = Path(__file__).resolve().parents[2]
_WIDTH_INCHES = 7.5
# The charts have no background, so each colour must be readable on white and on black.
_BLUE = "#2f81f7"
_ORANGE = "#d4820a"
_GREY = "#8c959f"
_TEXT_COLOUR = "#737b85"
_BAR_COLOURS = {Contender.PAIRVOL: _BLUE, Contender.QEMU: _ORANGE, Contender.TGT: _GREY}
_STYLE = {
    **dict.fromkeys(("text.color", "axes.labelcolor", "xtick.color", "ytick.color"), _TEXT_COLOUR),
    **{f"axes.spines.{side}": False for side in ("left", "right", "top", "bottom")},
    "ytick.left": False,
    "font.sans-serif": ["DejaVu Sans"],
    "svg.fonttype": "none",  # text stays searchable
    "svg.hashsalt": "pairvol",  # the same results give the same file
}


def _draw_bars(groups: chart.Groups) -> Figure:
    """Draw one panel for each load. Each has its own scale, because the loads differ by orders of magnitude."""
    figure = Figure(figsize=(_WIDTH_INCHES, 0.85 * len(groups)), layout="constrained")
    panels = figure.subplots(len(groups), height_ratios=[len(iops) for iops in groups.values()])

    for panel, (title, iops) in zip(panels, groups.items(), strict=True):
        bars = panel.barh(list(iops), list(iops.values()), color=[_BAR_COLOURS[name] for name in iops])
        panel.bar_label(bars, fmt=format_figure, padding=4)
        panel.set_title(title, loc="left", size=11, weight="bold", pad=3)
        panel.set_xticks([])
        panel.invert_yaxis()
    return figure


def _draw_timeline(run: timeline.Timeline) -> Figure:
    """Draw the IOPS as a line, with the name of each phase above it, and a band for each event."""
    figure = Figure(figsize=(_WIDTH_INCHES, 3.4), layout="constrained")
    axes = figure.subplots()
    sample_midpoints = [(number + 0.5) * run.sample_seconds for number in range(len(run.iops))]
    axes.plot(sample_midpoints, run.iops, color=_BLUE, clip_on=False)

    # The names of events have a row of their own, because an event can be narrower than its name.
    above_axes = {"transform": axes.get_xaxis_transform(), "horizontalalignment": "center"}
    elapsed = 0.0
    for phase in run.phases:
        middle = elapsed + phase.seconds / 2
        if phase.is_event:
            axes.axvspan(elapsed, elapsed + phase.seconds, ymax=1.08, facecolor=_ORANGE, alpha=0.2, clip_on=False)
            axes.text(middle, 1.1, phase.name, weight="bold", **above_axes)
        else:
            axes.text(middle, 1.02, phase.name, size=9, **above_axes)
        elapsed += phase.seconds

    axes.set(xlabel="seconds", ylabel="IOPS", xlim=(0, elapsed), ylim=(0, None))
    axes.yaxis.set_major_formatter("{x:,.0f}")
    axes.grid(axis="y", color=_GREY, alpha=0.4)
    return figure


def _save(figure: Figure, path: str, description: str) -> None:
    """Write the file. Its title is the text alternative, by which a test also detects a stale chart."""
    figure.savefig(_ROOT / path, transparent=True, metadata={"Title": description, "Date": None, "Creator": None})


def main() -> None:
    report = Report.load(PUBLISHED)
    groups = report.chart_groups()
    run = report.get_timeline()

    with matplotlib.rc_context(_STYLE):
        _save(_draw_bars(groups), BAR_CHART, chart.describe(groups))
        _save(_draw_timeline(run), TIMELINE_CHART, timeline.describe(run))


if __name__ == "__main__":
    main()
