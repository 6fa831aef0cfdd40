"""Merging of drop-ins, the TOML files that management commands write, with the hand-written configuration.

The merged document goes through the same parser as a single file. Drop-ins apply in the order of their names:

- The keys of a table replace those of earlier documents. ``[witness]`` is replaced as a whole.
- ``[[volumes]]`` and ``[[pairs]]`` merge by ``name``, and ``[[portal_groups]]`` by ``tag``. An entry with
  ``overlay = true`` only changes an existing entry, and is ignored once that entry has been removed. Of its
  ``size`` and that of the entry, the larger one applies.
- ``[[access]]`` rules of drop-ins precede the hand-written rules, because they name single initiators.
- ``[catalog]`` is a note of the reconciler, and not a setting.
"""

from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

from storage_model.errors import UserError
from storage_model.options.sizes import parse_size
from target.configuration.schema import Document

_IDENTIFYING_KEYS = {"volumes": "name", "pairs": "name", "portal_groups": "tag"}
_BACKING_STORE_KEYS = frozenset({"file", "memory", "nbd", "rbd", "ceph_conf", "ceph_user"})


def merge_drop_ins(base: Document, drop_ins: Mapping[str, Document], state_dir: str) -> Document:
    """Return ``base`` with ``drop_ins``, which are keyed by name, merged over it. Raises UserError.

    In a drop-in, keys that end in ``_file``, and a path in ``emulate``, are relative to ``state_dir``.
    """
    merged, rules = dict(base), []
    for name in sorted(drop_ins):
        for section, value in _resolve_paths(drop_ins[name], state_dir).items():
            try:
                if section == "catalog":
                    continue
                if section == "access":
                    rules += [dict(rule) for rule in value]
                elif section in _IDENTIFYING_KEYS:
                    merged[section] = _merge_entries(merged.get(section, []), value, _IDENTIFYING_KEYS[section])
                else:
                    merged[section] = _merge_table({} if section == "witness" else merged.get(section, {}), value)
            except (AttributeError, KeyError, TypeError, ValueError):
                raise UserError(
                    f"{state_dir}/config.d/{name}.toml: {section} is malformed here or in the file that it extends",
                    fix="compare it with the output of pairvol config example site-a",
                ) from None
    if rules and isinstance(base.get("access", []), list):
        merged["access"] = rules + base.get("access", [])
    return merged


def label_drop_in_keys(drop_ins: Mapping[str, Document], state_dir: str) -> dict[str, str]:
    """Return the ``Origin.labels`` with which an error about a key of a table names the last drop-in that sets it."""
    return {
        f"{section}.{key}": f"{state_dir}/config.d/{name}.toml: {section}.{key}"
        for name in sorted(drop_ins)
        for section, table in drop_ins[name].items()
        if isinstance(table, dict)
        for key in table
    }


def _merge_entries(entries: list[Document], changes: list[Document], key: str) -> list[Document]:
    merged = list(entries)
    for change in map(dict, changes):
        is_overlay = change.pop("overlay", False)
        position = next((number for number, entry in enumerate(merged) if entry.get(key) == change[key]), None)
        if position is not None:
            if is_overlay and "size" in change and "size" in merged[position]:
                where = f"volume {change[key]}: size"
                change["size"] = max(change["size"], merged[position]["size"], key=lambda size: parse_size(size, where))
            merged[position] = _merge_table(merged[position], change)
        elif not is_overlay:
            merged.append(change)
    return merged


def _merge_table(table: Document, changes: Document) -> Document:
    """Return ``table`` with ``changes``, and without the keys that a changed key excludes."""
    excluded = {key.removesuffix("_file") + "_env" for key in changes if key.endswith("_file")}
    if not _BACKING_STORE_KEYS.isdisjoint(changes):
        excluded |= _BACKING_STORE_KEYS
    return {key: value for key, value in table.items() if key not in excluded} | changes


def _resolve_paths(value: Any, directory: str, key: str = "") -> Any:
    if isinstance(value, dict):
        return {name: _resolve_paths(item, directory, name) for name, item in value.items()}
    if isinstance(value, list):
        return [_resolve_paths(item, directory, key) for item in value]
    if not isinstance(value, str) or value.startswith("$"):
        return value
    is_path = key.endswith("_file") or (key == "emulate" and "/" in value)
    return str(PurePath(directory, value)) if is_path else value
