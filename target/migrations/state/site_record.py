"""The replacement of the drop-ins of format 4 by the site record and the catalog of format 7. [IO]"""

import json
import re

from storage_model.options.address import split_address
from target.migrations.state.conversion import JsonObject, StateConversion, encode, rename_keys
from target.migrations.state.drop_in_volumes import MOVE_PAIR_TO_FILE, PREFIX, describe_volume
from target.migrations.state.drop_ins import DIRECTORY, DropIn, delete_secrets, read_drop_ins
from target.migrations.state.settings_file import belongs_in_file, write_settings_file
from target.migrations.state.shared_catalog import convert_catalog

_JOINS_FILE = "secrets/setup.json"
_NOBODY = "iqn.2026-11.org.pairvol:nobody"
_ADMINISTRATORS = "iqn.2026-11.org.pairvol:pairctl", "iqn.2026-11.org.pairvol:admin"
_LINK_KEYS = (
    *("listen", "peer", "second_peer", "peer_site", "peer_serial", "wait_for_peer"),
    *("certificate_file", "private_key_file", "ca_file"),
)
_LINK_FILES = re.compile(r"link(-peer|-[0-9a-f]{8}(-peer|-peer-both)?)?\.(crt|key)")
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----\n?", re.DOTALL)


def replace_drop_ins(state: StateConversion) -> None:
    """Raise UserError for a drop-in that changes a setting of the other owner, the file or the commands."""
    drop_ins = read_drop_ins(state)
    # The conversion of the vault removes the volumes that store its recovery points.
    remaining = {name: each for name, each in drop_ins.items() if not _is_vault_volume(each)}
    if hand_written := [remaining.pop(name) for name, each in list(remaining.items()) if belongs_in_file(each)]:
        write_settings_file(state, hand_written)

    record = _convert_site(remaining.pop("site"), remaining.pop("link", None)) if "site" in remaining else {}
    catalog = convert_catalog(state, remaining.pop("witness", None))
    record |= _convert_rules([remaining.pop(name) for name in ("admin", "hosts", "no-hosts") if name in remaining])
    if catalog.get("hosts"):
        record["has_had_hosts"] = True
    if volumes := [remaining.pop(name) for name in list(remaining) if name.startswith(PREFIX)]:
        record["volumes"] = _convert_volumes(volumes)

    for name, drop_in in remaining.items():
        if name in ("link", "portals"):
            raise drop_in.refuse(f"a command has changed the hand-written {name}, which commands no longer do")
        raise drop_in.refuse("it changes a pair, the link or a volume, and this release reads no drop-ins")

    if record:
        state.write("secrets/site.json", encode(record).encode())
    for drop_in in drop_ins.values():
        drop_in.delete()
    if drop_ins and not state.list(DIRECTORY):
        state.delete(DIRECTORY)


def _is_vault_volume(drop_in: DropIn) -> bool:
    return drop_in.name.startswith(f"{PREFIX}vault.") and "backup" in drop_in.document["volumes"][0]


def _convert_site(site: DropIn, link: DropIn | None) -> JsonObject:
    """Return the part of the record that ``init`` or ``join`` has set up, and delete the files that had it."""
    state = site.state
    site.check_keys(site.document, ("array", "portal_groups", "http"))
    array = site.document["array"]
    site.check_keys(array, ("site", "serial", "iqn", "portals"))
    setup = array | {"portals": [split_address(each) for each in _list_portals(site)]}

    # Until the link existed, its address was kept with the join tokens.
    joins = json.loads(state.read(_JOINS_FILE) or "{}")
    state.write(_JOINS_FILE, encode(rename_keys(joins, listen=None)).encode())
    if link is None:
        files = {"certificate_file": "secrets/link.crt", "private_key_file": "secrets/link.key"}
        setup |= _describe_listener(site, files | {"listen": joins["listen"]})
    else:
        setup |= _describe_link(link)
    for name in filter(_LINK_FILES.fullmatch, state.list("secrets")):
        state.delete(f"secrets/{name}")

    if (http := site.document.get("http")) is None:
        return {"setup": setup}
    site.check_keys(http, ("listen", "token_file") if http.get("token_file") == "secrets/http.token" else ("listen",))
    return {"setup": setup, "web_address": split_address(http["listen"])}


def _list_portals(site: DropIn) -> list[str]:
    """Return the addresses of the site's own portal group, which is 1 at the first site and 2 at the second."""
    array = site.document["array"]
    groups = {1: array["portals"]} if array["portals"] else {}
    for group in site.document.get("portal_groups", ()):
        groups[group["tag"]] = group["portals"]
        site.check_keys(group, ("tag", "portals", "overlay"))

    own: list[str] = groups.pop(1 + int(array["serial"]) % 2)
    for tag in groups:
        raise site.refuse(
            f"a command has changed the hand-written portal group {tag}, which commands no longer do",
            "move the portals of that group to the file of --config",
        )
    return own


def _describe_listener(drop_in: DropIn, table: JsonObject) -> JsonObject:
    key_pair = {key: drop_in.read_secret(table, f"{key}_file") for key in ("certificate", "private_key")}
    return {"link_address": split_address(table["listen"]), "key_pair": key_pair}


def _describe_link(link: DropIn) -> JsonObject:
    link.check_keys(link.document, ("remote_copy",))
    table = link.document["remote_copy"]
    link.check_keys(table, _LINK_KEYS)
    peer = {
        "site": table["peer_site"],
        "address": split_address(table["peer"]),
        "second_address": split_address(table["second_peer"]) if "second_peer" in table else None,
        "certificates": _CERTIFICATE.findall(link.read_secret(table, "ca_file")),  # two during site rekey link
    }
    return _describe_listener(link, table) | {"peer": peer}


def _convert_rules(drop_ins: list[DropIn]) -> JsonObject:
    """Delete the secret files of the generated access rules, and return the marks that keep the array closed.

    The catalog has the hosts. The administrator's account ends, because the API has replaced its use.
    """
    marks = {}
    for drop_in in drop_ins:
        drop_in.check_keys(drop_in.document, ("access",))
        for rule in drop_in.document["access"]:
            if drop_in.name == "admin" and rule.get("initiator") not in _ADMINISTRATORS:
                fix = "move that rule to the file of pairvol serve --config"
                raise drop_in.refuse(f"no command has written the rule for {rule.get('initiator', '*')}", fix)
            delete_secrets(drop_in.state, rule)
            if drop_in.name != "admin":
                marks["has_had_rules"] = True
            if drop_in.name == "hosts" and rule["initiator"] != _NOBODY:
                marks["has_had_hosts"] = True
    return marks


def _convert_volumes(drop_ins: list[DropIn]) -> JsonObject:
    volumes = {}
    for drop_in in drop_ins:
        volumes[drop_in.name.removeprefix(PREFIX)] = volume = describe_volume(drop_in)
        if "pairs" in drop_in.document:
            if (origin := drop_in.document.get("catalog")) is None:
                raise drop_in.refuse("its pair is hand-written at the other site", MOVE_PAIR_TO_FILE)
            volume["origin"] = origin["number"], origin["nonce"]

    # A restore as new volumes had two phases. After the first, all had their data, and the next start showed them.
    is_incomplete = any(each["pending"] == "restore" for each in volumes.values())
    for volume in volumes.values():
        if volume["pending"] in ("restore", "restored"):
            volume["pending"] = "remove" if is_incomplete else None
    return volumes
