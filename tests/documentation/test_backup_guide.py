"""The example of retention in backup.md, whose ten days of backups are too long for a test that runs the commands."""

import re
from datetime import UTC, datetime

from target.catalog.retention import parse_retention
from tests.support.page_commands import Command, list_commands


def _parse_points(listing: Command) -> list[tuple[float, str]]:
    """Return the Unix time of each recovery point in the output of ``backup list``, and why it is kept."""
    rows = re.findall(r"([\d-]{10}T[\d:]{8}).*\((.+)\)", "\n".join(listing.shown))
    return [(datetime.fromisoformat(name).replace(tzinfo=UTC).timestamp(), reason) for name, reason in rows]


def test_retention_example_keeps_the_points_that_its_rules_select() -> None:
    before, _preview, change, after = list_commands("Change the retention")
    rules = parse_retention(change.text.partition("--keep ")[2].split()[0], "--keep")
    times = [time for time, _ in _parse_points(before)]
    kept = rules.select(times, every_seconds=86400)
    assert 0 < len(kept) < len(times)
    assert _parse_points(after) == [(times[index], kept[index].text) for index in sorted(kept)]
