"""Print every requirement in pyproject.toml, one per line, for ``scripts/lock`` and ``scripts/verify lowest``.

This module needs only the standard library, because it runs before the dependencies are installed.
"""

import argparse
import re
import tomllib
from itertools import chain
from pathlib import Path

_PYPROJECT = Path(__file__).resolve().parents[2] / "pyproject.toml"
_LOWER_BOUND = re.compile(r"([\w.-]+)(?:\[.*\])?>=([\w.]+)")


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


def pin_lower_bounds(requirements: list[str]) -> list[str]:
    """Return the constraint ``name==X`` for each requirement that starts with ``name>=X``."""
    bounds = (_LOWER_BOUND.match(requirement) for requirement in requirements)
    return [f"{bound[1]}=={bound[2]}" for bound in bounds if bound]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lowest", action="store_true", help="print constraints that select the lower bounds")
    requirements = read_requirements()
    if parser.parse_args().lowest:
        requirements = pin_lower_bounds(requirements)
    print(*requirements, sep="\n")


if __name__ == "__main__":
    main()
