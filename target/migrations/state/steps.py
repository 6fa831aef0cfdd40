"""The chain of migrations of an array's state directory. [IO]

The format number covers the whole directory, and the side files of its volumes. It is the ``user_version`` of the
database. The numbers 3, 5 and 6 were never released, and 0 stands for format 5 of the numbering before 1.
"""

import os
import sqlite3
from collections.abc import Callable
from importlib import import_module
from itertools import pairwise
from pathlib import Path

from target.migrations.chain import Chain
from target.migrations.state.conversion import StateConversion


def _step_to(number: int) -> Callable[[StateConversion], None]:
    """Return the function ``convert`` of ``to_format_NUMBER``. It is imported lazily, because few starts need it."""
    return lambda state: import_module(f"target.migrations.state.to_format_{number}").convert(state)


STATE_CHAIN = Chain[StateConversion](
    latest=11,
    steps={old: _step_to(new) for old, new in pairwise((0, 1, 2, 4, 7, 8, 9, 10, 11))},
)


def identify_unnumbered(database: sqlite3.Connection, state_dir: Path) -> int | None:
    """Return the format of a directory whose database lacks pairvol's application ID, or None for a foreign one."""
    (number,) = database.execute("PRAGMA user_version").fetchone()
    if database.execute("SELECT 1 FROM sqlite_master").fetchone() is None and number == 0:
        # The array has never started. Formats 2 and 4 differ in no file that exists by then.
        return 2 if os.path.isdir(state_dir / "config.d") else STATE_CHAIN.latest

    column = database.execute("SELECT 1 FROM pragma_table_info('pair') WHERE name = 'swap_in_doubt'").fetchone()
    return 0 if number == 5 and column is not None else None
