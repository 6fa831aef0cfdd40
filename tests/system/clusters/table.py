"""Formatting of fault outcomes as a Markdown table."""

from collections.abc import Mapping, Sequence
from statistics import median

from tests.system.clusters.faults import Outcome

COLUMNS = (
    *("cluster", "fault", "serving before", "serving after", "outage (s)", "outage during recovery (s)"),
    *("records acknowledged", "lost", "two writers"),
)


def table(outcomes: Mapping[tuple[str, str], Sequence[Outcome]]) -> str:
    """Format a table with one row per cluster and fault."""
    head = f"| {' | '.join(COLUMNS)} |\n{'|---' * len(COLUMNS)}|"
    return "\n".join([head, *(row(cluster, fault, runs) for (cluster, fault), runs in outcomes.items())])


def row(cluster: str, fault: str, runs: Sequence[Outcome]) -> str:
    """Format the runs of one cluster and fault as a row matching :data:`COLUMNS`."""
    cells = [
        cluster,
        fault if len(runs) == 1 else f"{fault}, {len(runs)} times",
        " or ".join(sorted({_hosts(run.before) for run in runs})),
        " or ".join(sorted({_hosts(run.after) for run in runs})),
        _seconds([run.seconds for run in runs]),
        _seconds([run.seconds_mending for run in runs]),
        str(sum(run.acknowledged for run in runs)),
        str(sum(run.lost for run in runs)),
        "yes" if any(run.written_twice for run in runs) else "never",
    ]
    return f"| {' | '.join(cells)} |"


def _hosts(hosts: set[int]) -> str:
    return " and ".join("AB"[host] for host in sorted(hosts)) or "nobody"


def _seconds(values: Sequence[float | None]) -> str:
    """Format the median and, for several runs, the maximum."""
    known = [value for value in values if value is not None]
    if not known:
        return "–"
    return f"{median(known):.1f}" if len(values) == 1 else f"{median(known):.1f}, at most {max(known):.1f}"
