"""The location of the manual, whose pages the messages name. [IO]"""

import os
from pathlib import Path

INSTALLED_MANUAL = Path("share/doc/pairvol/target/docs")
"""The manual's directory, relative to the prefix of an installation."""


def find_manual() -> Path:
    """Return the directory of the manual in this installation or checkout."""
    package = Path(__file__).parents[1]
    candidates = (package / "docs", *(prefix / INSTALLED_MANUAL for prefix in package.parents))
    return next((each for each in candidates if os.path.isdir(each)), "PREFIX" / INSTALLED_MANUAL)
