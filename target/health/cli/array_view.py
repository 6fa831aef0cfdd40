"""Output of ``pairvol status -v``: the array, its volumes, their keys and its host sessions."""

from storage_model.options.sizes import format_bytes
from target.api.array_report import ArrayReport, UnitReport
from target.runtime.output.blocks import TITLE, WARNING, Block, Paragraph, Styled, Table
from target.runtime.output.times import format_duration

_UNIT_COLUMNS = "LUN", "VOLUME", "SIZE", "READ", "WRITTEN", "RESERVED", "BACKING STORE"
_KEY_COLUMNS = "VOLUME", "KEY", "HOST", "PATHS", "HOLDS"
_SESSION_COLUMNS = "HOST", "ADDRESS", "PORTAL GROUP", "UPTIME"


def format_array_report(report: ArrayReport, before: ArrayReport | None = None) -> list[Block]:
    """Format the array's status report as the blocks that ``pairvol status -v`` prints.

    If ``before`` holds an earlier report, I/O is shown as rates since that report. Otherwise it is shown as totals
    since the array's start.
    """
    up = format_duration(report.now - report.since)
    earlier = {} if before is None else {unit.lun: unit for unit in before.units}
    seconds = 0.0 if before is None else report.now - before.now
    units = [_unit_row(unit, earlier.get(unit.lun), seconds) for unit in report.units]

    keys = [
        (unit.volume, each.key, each.host, str(each.paths), each.reservation or "-")
        for unit in report.units
        for each in unit.keys
    ]
    key_blocks: list[Block] = [Table(_KEY_COLUMNS, keys), ""] if keys else []
    sessions = [
        (session.initiator, session.address, str(session.portal_group), format_duration(report.now - session.since))
        for session in report.sessions
    ]

    title = f"{report.name}  version {report.version}, up {up}"
    return [
        Paragraph("", Styled(title, TITLE)),
        *(Paragraph("", Styled(problem, WARNING)) for problem in report.problems),
        "",
        Table(_UNIT_COLUMNS, units, details=("RESERVED", "BACKING STORE")),
        "",
        *key_blocks,
        Table(_SESSION_COLUMNS, sessions),
    ]


def _unit_row(unit: UnitReport, before: UnitReport | None, seconds: float) -> tuple[str, ...]:
    reads = (unit.reads, unit.read_bytes)
    writes = (unit.writes, unit.written_bytes)
    suffix = ""
    if before is not None and seconds > 0:
        suffix = "/s"
        reads = _per_second(reads, (before.reads, before.read_bytes), seconds)
        writes = _per_second(writes, (before.writes, before.written_bytes), seconds)
    moved = [f"{number} cmds{suffix}, {format_bytes(length)}{suffix}" for number, length in (reads, writes)]
    size = format_bytes(unit.size_bytes)
    return str(unit.lun), unit.volume, size, *moved, unit.reserved or "-", unit.backing_store


def _per_second(now: tuple[int, int], before: tuple[int, int], seconds: float) -> tuple[int, int]:
    return round((now[0] - before[0]) / seconds), round((now[1] - before[1]) / seconds)
