"""The chain of migrations of an array's state directory. [IO]

The format number covers the whole directory, and the side files of its volumes. It is the ``user_version`` of the
database. The numbers 3, 5 and 6 were never released, and 0 stands for format 5 of the numbering before 1.
"""

import os
import sqlite3
from pathlib import Path

from target.migrations.chain import Chain
from target.migrations.state import to_format_1, to_format_2, to_format_4, to_format_7, to_format_8, to_format_9
from target.migrations.state.conversion import StateConversion

STATE_CHAIN = Chain[StateConversion](
    latest=9,
    steps={
        0: to_format_1.convert,
        1: to_format_2.convert,
        2: to_format_4.convert,
        4: to_format_7.convert,
        7: to_format_8.convert,
        8: to_format_9.convert,
    },
)


def identify_unnumbered(database: sqlite3.Connection, state_dir: Path) -> int | None:
    """Return the format of a directory whose database lacks pairvol's application ID, or None for a foreign one."""
    (number,) = database.execute("PRAGMA user_version").fetchone()
    if database.execute("SELECT 1 FROM sqlite_master").fetchone() is None and number == 0:
        # The array has never started. Formats 2 and 4 differ in no file that exists by then.
        return 2 if os.path.isdir(state_dir / "config.d") else STATE_CHAIN.latest

    column = database.execute("SELECT 1 FROM pragma_table_info('pair') WHERE name = 'swap_in_doubt'").fetchone()
    return 0 if number == 5 and column is not None else None
