"""The selection of cells by name, and the output of their results. The drills use both too."""

from fnmatch import fnmatchcase

from tests.matrix.installation import Property


def matches(cell: object, pattern: str) -> bool:
    """Return True if each part of the cell's name matches one of the shell patterns in that part of ``pattern``."""
    if pattern.count("/") > str(cell).count("/"):
        return False
    parts = zip(str(cell).split("/"), pattern.split("/"), strict=False)
    return all(any(fnmatchcase(name, choice) for choice in choices.split(",")) for name, choices in parts)


def format_violations(violations: list[tuple[Property, str]]) -> list[str]:
    lines = (f"    {violated.value} {violated.name}: {' '.join(text.split())[:600]}" for violated, text in violations)
    return list(dict.fromkeys(lines))
