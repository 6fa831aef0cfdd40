"""Print every requirement in pyproject.toml, one per line, for ``scripts/lock``.

This module needs only the standard library, because it runs before the dependencies are installed.
"""

import tomllib
from itertools import chain
from pathlib import Path

_PYPROJECT = Path(__file__).resolve().parents[2] / "pyproject.toml"


def read_requirements() -> list[str]:
    """Return the requirements of the build, the package, its extras and the dependency groups."""
    settings = tomllib.loads(_PYPROJECT.read_text(encoding="utf-8"))
    return [
        *settings["build-system"]["requires"],
        *settings["tool"]["hatch"]["build"]["hooks"]["custom"]["dependencies"],
        *settings["project"]["dependencies"],
        *chain.from_iterable(settings["project"]["optional-dependencies"].values()),
        *chain.from_iterable(settings["dependency-groups"].values()),
    ]


if __name__ == "__main__":
    print(*read_requirements(), sep="\n")
