"""The selection of drills by name, and the output of their results."""

from fnmatch import fnmatchcase

from tests.campaigns.drills.installation import Property


def matches(drill: object, pattern: str) -> bool:
    """Return True if each part of the drill's name matches one of the shell patterns in that part of ``pattern``."""
    if pattern.count("/") > str(drill).count("/"):
        return False
    parts = zip(str(drill).split("/"), pattern.split("/"), strict=False)
    return all(any(fnmatchcase(name, choice) for choice in choices.split(",")) for name, choices in parts)


def format_violations(violations: list[tuple[Property, str]]) -> list[str]:
    lines = (f"    {violated.value} {violated.name}: {' '.join(text.split())[:600]}" for violated, text in violations)
    return list(dict.fromkeys(lines))
