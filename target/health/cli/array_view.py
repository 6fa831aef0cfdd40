"""Output of ``pairvol status -v``: the array, its volumes, their keys and its host sessions."""

from collections.abc import Collection

from target.api.array_report import ArrayReport
from target.runtime.output.blocks import TITLE, WARNING, Block, Paragraph, Styled, Table
from target.runtime.output.times import format_duration

_UNIT_COLUMNS = "VOLUME", "RESERVED", "BACKING STORE"
_KEY_COLUMNS = "VOLUME", "KEY", "HOST", "PATHS", "HOLDS"
_SESSION_COLUMNS = "HOST", "ADDRESS", "PORTAL GROUP", "UPTIME"


def format_array_report(report: ArrayReport, luns: Collection[int]) -> list[Block]:
    """Return the blocks of ``pairvol status -v`` for the array, its volumes ``luns``, and its sessions."""
    up = format_duration(report.now - report.since)
    selected = [unit for unit in report.units if unit.lun in luns]
    units = [(unit.volume, unit.reserved or "-", unit.backing_store) for unit in selected]

    keys = [
        (unit.volume, each.key, each.host, str(each.paths), each.reservation or "-")
        for unit in selected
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
        Table(_UNIT_COLUMNS, units),
        "",
        *key_blocks,
        Table(_SESSION_COLUMNS, sessions),
    ]
