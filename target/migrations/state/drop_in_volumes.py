"""The conversion of a drop-in ``volume-NAME.toml`` of format 2 or 4 to the volume's entry in a site record. [IO]"""

import json
import os

from storage_model.options.sizes import parse_size
from target.migrations.state.conversion import JsonObject
from target.migrations.state.drop_ins import DropIn

PREFIX = "volume-"
_VOLUME_KEYS = (
    *("name", "lun", "ldev", "size", "file", "nbd", "block", "physical", "provisioning"),
    *("quorum", "write_protected", "pending", "needs_backup"),
)
FILE_ONLY_KEYS = (
    *("memory", "removable", "encrypted", "vendor", "product", "revision", "emulate", "max_transfer"),
    "rbd",  # other gateways may serve such an image, which is not so for one in a site record
)
"""The former options of ``volume add`` that only a hand-written volume can have."""
_PAIR_KEYS = "name", "volume", "group", "fence", "stretched"
MOVE_PAIR_TO_FILE = (
    "move its volume and its pair to the file of pairvol serve --config, rename stretched to active_active there,"
    " and delete it"
)


def describe_volume(drop_in: DropIn) -> JsonObject:
    """Return the record of the volume, without its origin. Raises UserError if a site record cannot have it."""
    name = drop_in.name.removeprefix(PREFIX)
    volume = _find_volume(drop_in, name)
    file = None if "nbd" in volume else volume.get("file", f"{name}.img")
    settings = {
        "lun": volume["lun"],
        "size_bytes": _find_size(drop_in, volume, file),
        "block": int(volume.get("block", 512)),
        "physical": parse_size(str(volume["physical"]), f"{drop_in.file}: physical") if "physical" in volume else None,
        "is_thin": volume.get("provisioning") != "full",
        "is_quorum": volume.get("quorum", False),
    }
    return {
        "settings": settings | _describe_pair(drop_in, name),
        "store": {"nbd": volume["nbd"]} if file is None else {"file": file},
        "ldev": volume["ldev"],
        "pending": volume.get("pending"),
        "is_write_protected": volume.get("write_protected", False),
        "needs_backup": volume.get("needs_backup", False),
    }


def _find_volume(drop_in: DropIn, name: str) -> JsonObject:
    """Return the ``[[volumes]]`` table, with its LUN and its LDEV."""
    drop_in.check_keys(drop_in.document, ("volumes", "pairs", "catalog"))
    volumes = drop_in.document.get("volumes", [])
    if not volumes or volumes[0].get("overlay"):
        if "pairs" in drop_in.document:
            raise drop_in.refuse(
                f"a command has replicated the hand-written volume {name}, which now needs a single owner",
                "move that volume's section from the file of --config into this file; if this file has a section"
                " with overlay = true, merge the two, keep the values of this one, and omit overlay",
            )
        raise drop_in.refuse(
            f"a command has changed the hand-written volume {name}, which commands no longer do",
            "set its keys, except overlay and pending, in that volume's own definition, and delete it",
        )
    if [each["name"] for each in volumes] != [name]:
        raise drop_in.refuse("no command has written this file, and this release reads no drop-ins")

    volume: JsonObject = {key: value for key, value in volumes[0].items() if value is not False}
    for key in sorted(volume.keys() & set(FILE_ONLY_KEYS)):
        raise drop_in.refuse(f"only a hand-written volume can now have the key {key}")
    drop_in.check_keys(volume, _VOLUME_KEYS)

    # A section that was moved here by hand may have left its numbers to the LUN history.
    history = json.loads(drop_in.state.read("luns.json") or "[]")
    return {each: {"lun": lun, "ldev": ldev} for each, lun, ldev, *_ in history}.get(name, {}) | volume


def _find_size(drop_in: DropIn, volume: JsonObject, file: str | None) -> int:
    """Return the size in bytes, or 0 for an NBD export, whose server determines it."""
    if "size" in volume:
        return parse_size(volume["size"], f"{drop_in.file}: size")
    if file is None:
        return 0

    # volume replace has moved it from an NBD export to a file or a block device, which was then served in full.
    with open(drop_in.state.path / file, "rb", buffering=0) as store:
        size_bytes = store.seek(0, os.SEEK_END)
    return size_bytes - size_bytes % int(volume.get("block", 512))


def _describe_pair(drop_in: DropIn, name: str) -> JsonObject:
    """Return the settings that the volume has from its pair."""
    if not (pairs := drop_in.document.get("pairs")):
        return {}
    if [(each["name"], each["volume"]) for each in pairs] != [(name, name)]:
        raise drop_in.refuse("its pair is hand-written at the other site", MOVE_PAIR_TO_FILE)

    pair = pairs[0]
    drop_in.check_keys(pair, _PAIR_KEYS)
    mode = "active/active" if pair.get("stretched") else "active/passive"
    return {"mode": mode, "group": pair.get("group", name), "fence": pair.get("fence", "never").lower()}
