"""A configuration as a TOML document, and the differences between two configurations."""

import json
from collections.abc import Iterator

from target.configuration.config import ArrayConfig, ArraySection
from target.configuration.schema import Document, list_keys, write_table

_ENTRY_LABELS = {
    "volumes": ("volume", "name"),
    "pairs": ("pair", "name"),
    "portal_groups": ("portal group", "tag"),
    "access": ("access rule for", "initiator"),
}


def config_document(config: ArrayConfig) -> Document:
    """Return a document that parses to ``config``. It has the locations of secrets, never their values."""
    values = write_table(config)
    array = {key: values.pop(key) for key in list_keys(ArraySection) if key in values}
    return {"array": array} | {name: section for name, section in values.items() if section}


def describe_changes(old: ArrayConfig, new: ArrayConfig) -> list[str]:
    """Return one line for each added or removed section and each changed key, such as ``volume db: added``."""
    before, after = dict(_label_tables(config_document(old))), dict(_label_tables(config_document(new)))
    lines = [f"{label}: removed" for label in before if label not in after]
    for label, table in after.items():
        if label not in before:
            lines.append(f"{label}: added")
            continue
        for key in before[label] | table:
            values = [json.dumps(each[key]) if key in each else "unset" for each in (before[label], table)]
            if values[0] != values[1]:
                lines.append(f"{label}: {key}: {values[0]} -> {values[1]}")
    if not lines and old.access != new.access:
        lines.append("access rules: reordered")
    return lines


def _label_tables(document: Document) -> Iterator[tuple[str, Document]]:
    for section, value in document.items():
        if section not in _ENTRY_LABELS:
            yield f"[{section}]", value
            continue
        kind, key = _ENTRY_LABELS[section]
        counts: dict[str, int] = {}
        for entry in value:
            label = f"{kind} {entry[key]}"
            counts[label] = counts.get(label, 0) + 1  # several access rules may have the same pattern
            yield (label if counts[label] == 1 else f"{label} (number {counts[label]})"), entry
