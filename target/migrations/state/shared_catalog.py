"""The conversion of the catalog from format 4 to format 7. [IO]

A fact that is split keeps its stamp in each part. Two sites that have converted independently therefore merge their
catalogs to the same result as before.
"""

import json

from target.migrations.state.conversion import JsonObject, StateConversion, encode, rename_keys
from target.migrations.state.drop_ins import DropIn, delete_secrets

_CATALOG_FILE = "secrets/catalog.json"
_SCHEDULE_FACTS = (
    *("site", "every_seconds", "at_seconds", "keep last", "keep min_age_seconds", "keep seconds", "keep minutes"),
    *("keep hours", "keep days", "keep weeks", "keep months", "keep years"),
)
_WITNESS_FILES = "ca", "certificate", "private_key", "password"
_FIRST_WITNESS = [1, "witness"]
"""The change that stands for ``init --witness``. It is the same at both sites, and older than any command."""


def convert_catalog(state: StateConversion, witness: DropIn | None) -> JsonObject:
    """Convert the stored version, move the drop-in of the ``witness`` into it, and return its catalog."""
    version = {"catalog": {}, "stamps": {}, "history": []} | json.loads(state.read(_CATALOG_FILE) or "{}")
    catalog, stamps = version["catalog"], version["stamps"]

    # API tokens have replaced the account of the administrator.
    catalog.pop("admin", None)
    catalog.get("overridden", {}).pop("admin", None)
    stamps.pop("setting admin", None)
    stamps.pop("overridden admin", None)

    _convert_volumes(catalog, stamps)
    for name, schedule in catalog.get("schedules", {}).items():
        schedule["keep"] = {"last": schedule["keep"]}
        stamps |= {f"schedule {name} {fact}": stamps[f"schedule {name}"] for fact in _SCHEDULE_FACTS}
    for name in catalog.get("backups", {}):
        stamps[f"backup {name} settings"] = stamps[f"backup {name}"]
    _convert_witness(version, witness)

    if version["history"]:
        state.write(_CATALOG_FILE, encode(version).encode())
    return dict(catalog)


def _convert_volumes(catalog: JsonObject, stamps: JsonObject) -> None:
    """Move the sizes of grown volumes to their entries. That of a hand-written pair has no place."""
    sizes = catalog.pop("sizes", {})
    size_stamps = {name: stamps.pop(f"size {name}") for name in sizes}
    for name, entry in catalog.get("volumes", {}).items():
        entry.pop("files", None)  # a store that does not exist yet goes to the default place
        entry["settings"]["size_bytes"] = sizes.get(name, entry["settings"]["size_bytes"])
        stamps[f"volume {name} size"] = size_stamps.get(name, stamps[f"volume {name} entry"])
        if entry.get("removal") is not None:
            entry["removal"]["type"] = "Removal"


def _convert_witness(version: JsonObject, drop_in: DropIn | None) -> None:
    """Complete the witness of the catalog, which only ``witness set`` had put there, from the drop-in."""
    catalog = version["catalog"]
    ordered = catalog.get("witness")
    if ordered is None and drop_in is None:
        return

    # The drop-in may be older than the catalog, but has the credentials that the order keeps.
    is_complete = ordered is not None and not ordered.get("keep_credentials")
    applied = {} if drop_in is None or is_complete else _read_witness(drop_in)
    given = {key: value for key, value in (ordered or {}).items() if value is not None}
    catalog["witness"] = applied | rename_keys(given, keep_credentials=None)

    # A site with a later witness includes the first one too, or the merge would report two concurrent changes.
    version["stamps"].setdefault("setting witness", _FIRST_WITNESS)
    if not version.get("horizon"):
        version["history"].append(_FIRST_WITNESS)
    if drop_in is not None:
        delete_secrets(drop_in.state, drop_in.document["witness"])


def _read_witness(drop_in: DropIn) -> JsonObject:
    table = drop_in.document["witness"]
    drop_in.check_keys(drop_in.document, ("witness",))
    if "password_env" in table:
        raise drop_in.refuse(
            "commands no longer take the witness's password from the environment",
            "put the password in a file, and replace password_env by password_file",
        )
    drop_in.check_keys(table, ("endpoints", "user", *(f"{each}_file" for each in _WITNESS_FILES)))
    files = {each: drop_in.read_secret(table, f"{each}_file") for each in _WITNESS_FILES if f"{each}_file" in table}
    return {"endpoints": table["endpoints"], "user": table.get("user")} | files
