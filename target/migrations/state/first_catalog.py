"""The catalog of format 4 for a site of format 2, which had its hosts and its pairs only in drop-ins. [IO]

The two sites convert independently, and merge their catalogs when they connect. The stamps of the facts make that merge
safe. A stamp is a number and a nonce, and all numbers here are lower than that of any later command:

1. *Shared* facts get a nonce that depends only on the fact. If both sites have the fact, they have the same change, so
   a deletion at one site holds even before their first connection. If only one has it, the merge keeps it.
2. Other facts get the site's serial number as their nonce, and so are concurrent with those of the peer.
3. An order to complete an interrupted ``volume add`` overrides the peer's entry for the volume.
"""

import json
from hashlib import sha256

import tomli_w

from target.migrations.state.conversion import JsonObject, StateConversion, encode, rename_keys
from target.migrations.state.drop_in_volumes import PREFIX, describe_volume
from target.migrations.state.drop_ins import DropIn, delete_secrets, read_drop_ins

_CATALOG_FILE = "secrets/catalog.json"
_RULE_KEYS = (
    *("initiator", "volumes", "read_only", "near", "addresses"),
    *("chap_user", "chap_secret_file", "mutual_user", "mutual_secret_file"),
)
_SHARED = 1
_OWN = 2
_ORDER = 3


def create_catalog(state: StateConversion) -> None:
    """Move the hosts and the pairs of the drop-ins to a new catalog. Raises UserError."""
    if state.read(_CATALOG_FILE) is not None:  # a site of format 4 that has joined, but has never started
        return

    drop_ins = read_drop_ins(state)
    version = _FirstVersion(state, *_find_serials(state, drop_ins))
    for name, drop_in in drop_ins.items():
        if name.startswith(PREFIX) and "pairs" in drop_in.document:
            version.add_volume(drop_in)
    for name, drop_in in drop_ins.items():
        if name.startswith("host-"):
            version.add_host(drop_in)

    if version.stamps:
        history = sorted(set(version.stamps.values()))
        catalog = {"volumes": version.volumes, "hosts": version.hosts}
        state.write(_CATALOG_FILE, encode({"catalog": catalog, "stamps": version.stamps, "history": history}).encode())


def _find_serials(state: StateConversion, drop_ins: dict[str, DropIn]) -> tuple[str, str]:
    """Return the serial numbers of this array and of its peer. Each is "" if it is unknown."""
    if "site" in drop_ins and (serial := drop_ins["site"].document.get("array", {}).get("serial")):
        return serial, str(int(serial) ^ 1)
    own = _fetch_one(state, "array", "SELECT serial FROM array")
    return own, _fetch_one(state, "peer", "SELECT serial FROM peer ORDER BY rowid DESC")


def _fetch_one(state: StateConversion, table: str, query: str, *values: str) -> str:
    row = state.database.execute(query, values).fetchone() if state.has_table(table) else None
    return "" if row is None else str(row[0])


def _name_shared_change(*fact: object) -> tuple[int, str]:
    return _SHARED, sha256(encode(fact).encode()).hexdigest()[:12]


class _FirstVersion:
    """The catalog of the array ``serial`` while it is built. The volumes must precede the hosts."""

    def __init__(self, state: StateConversion, serial: str, peer_serial: str) -> None:
        self._state = state
        self._serial = serial
        self._peer_serial = peer_serial
        self.volumes: JsonObject = {}
        self.hosts: JsonObject = {}
        self.stamps: dict[str, tuple[int, str]] = {}

    def add_volume(self, drop_in: DropIn) -> None:
        """Add the entry of a volume with a pair, and note its origin in the drop-in."""
        name = drop_in.name.removeprefix(PREFIX)
        volume = describe_volume(drop_in)
        epoch = self._find_unpaired_epoch(name)

        # A command was interrupted before it had created the pair, or after it had deleted it. This store may have
        # data, and only the operator knows whether that is to be copied, so it becomes a local volume.
        if epoch is not None and (volume["pending"] in ("import", "remove") or (epoch == 0 and not volume["pending"])):
            self._state.write(drop_in.file, tomli_w.dumps(rename_keys(drop_in.document, pairs=None)).encode())
            return

        # Without a source, no site ever creates the pair. Only a store that is known to be empty orders a copy to it.
        entry = {"settings": volume["settings"], "creation": {"source": ""}}
        is_order = epoch is not None and volume["pending"] == "create"
        if is_order:
            creation = {"source": self._peer_serial, "after_epoch": epoch}
            entry |= {"creation": creation, "adopted_at": [self._peer_serial]}
        self.volumes[name] = entry

        number, nonce = self.stamps[f"volume {name}"] = _name_shared_change("volume", name)
        self.stamps[f"volume {name} entry"] = _ORDER if is_order else _OWN, self._serial
        document = drop_in.document | {"catalog": {"number": number, "nonce": nonce}}
        self._state.write(drop_in.file, tomli_w.dumps(document).encode())

    def _find_unpaired_epoch(self, name: str) -> int | None:
        """Return the epoch of a pair that is known to be SMPL, and otherwise None."""
        if not _fetch_one(self._state, "peer", "SELECT serial FROM peer"):
            return None  # a replacement learns its pairs when it first connects
        record = json.loads(_fetch_one(self._state, "pair", "SELECT record FROM pair WHERE name = ?", name) or "{}")
        committed = json.loads(record.get("committed") or "{}")
        is_unpaired = committed.get("state", "SMPL") == "SMPL" and not record.get("prepared")
        return committed.get("epoch", 0) if is_unpaired else None

    def add_host(self, drop_in: DropIn) -> None:
        """Add a host, and delete its drop-in and its secret files."""
        name = drop_in.name.removeprefix("host-")
        rules = drop_in.document.get("access", [])
        if len(drop_in.document) != 1 or [(each.get("initiator"), "volumes" in each) for each in rules] != [
            (name, True)
        ]:
            raise drop_in.refuse("no command has written this file, and this release reads no drop-ins")
        rule = rules[0]
        drop_in.check_keys(rule, _RULE_KEYS)

        settings = {
            "near": {None: "", True: self._serial, False: self._peer_serial}[rule.get("near")],
            "is_read_only": rule.get("read_only", False),
            "addresses": rule.get("addresses", []),
            "chap": _read_account(drop_in, rule, "chap"),
            "mutual": _read_account(drop_in, rule, "mutual"),
        }
        both = sorted({self._serial, self._peer_serial or self._serial})
        shared = [(site, each) for each in sorted(set(rule["volumes"]) & self.volumes.keys()) for site in both]
        local = [(self._serial, each) for each in sorted(set(rule["volumes"]) - self.volumes.keys())]
        self.hosts[name] = settings | {"mappings": shared + local}

        # The witness gets the nonce, but cannot guess the secrets from it, because format 2 had only random ones.
        change = _name_shared_change("host", name, settings, shared)
        self.stamps[f"host {name}"] = change
        self.stamps |= {f"host {name} {fact}": change for fact in (*settings, *map(" ".join, shared))}
        self.stamps |= {f"host {name} {site} {each}": (_OWN, self._serial) for site, each in local}
        delete_secrets(self._state, rule)
        drop_in.delete()


def _read_account(drop_in: DropIn, rule: JsonObject, kind: str) -> JsonObject | None:
    if f"{kind}_user" not in rule:
        return None
    secret = drop_in.read_secret(rule, f"{kind}_secret_file").removesuffix("\n").removesuffix("\r")
    return {"user": rule[f"{kind}_user"], "secret": secret}
