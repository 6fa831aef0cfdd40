"""The state of an installation, as its stored records, the commands of ``pairvol`` and a host show it.

Records are compared whole, so a new field is covered without a change here.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from tests.campaigns.simulation.management.state_disk import FileImage
from tests.campaigns.simulation.management.world import VAULT, World
from tests.campaigns.simulation.management.writer import Writer

type State = dict[str, str]
"""A description of each volume, host, snapshot and other subject, by site and name."""

_RECORDS = "site.json", "catalog.json", "intents.json", "vault.json"
_IGNORED_KEYS = {
    **dict.fromkeys(("used_bytes", "sessions"), "it depends on the host's activity"),
    **dict.fromkeys(("stamps", "history"), "the catalog also records a change that was undone"),
    "after_epoch": "each outage takes epochs",
}
"""The only fields that are not compared, each with the reason."""
_GENERATED_KEYS = {"wwid", "origin", "secret", "digest", "id", "restore_id", "promoted_after", "created_at"}
"""The fields with a random value or a time, of which only the presence is compared."""
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:]+")
"""The time in a generated name, which depends on the fault."""


async def observe(world: World, writer: Writer, wwids: dict[str, str]) -> State:
    """Return the present state. ``wwids`` is the result of :func:`read_wwids` before the command."""
    state: State = {}
    for site in world.sites:
        state |= {f"{site}: {key}": value for key, value in (await _observe_site(world, site, wwids)).items()}
        state |= _observe_records(world, site)
    for each in (await _query(world, "host list"))["sites"]:
        state[f"{each['site']}: hosts"] = _describe(each)
    for each in (await _query(world, "snapshot list"))["snapshots"]:
        if each["kind"] == "user":
            volumes = ",".join(each["volumes"])  # unlike the name of their group, they identify it
            subject = f"{each['site']}: snapshot {volumes} {_TIME.sub('TIME', each['snapshot'])}"
            state[subject] = _describe(each)
    for each in (await _query(world, "site list"))["sites"]:
        state[f"{each['name']}: addresses"] = _describe(each)
    if world.machines[VAULT].is_running:
        state |= await _observe_vault(world)
        state |= _observe_records(world, VAULT)
    for volume in writer.volumes:
        state[f"host's data in {volume}"] = await writer.check(volume)
    return state


async def _observe_site(world: World, site: str, wwids: dict[str, str]) -> State:
    state: State = {}
    health = await _query(world, "health", site)
    # A stale host is a finding only if it logs in, which a fault changes. The WWIDs are compared below.
    findings = [each for each in health["findings"] if each["kind"] != "stale_lun_mapping"]
    state["health"] = " ".join(sorted({f"{each['kind']}({each['subject']})" for each in findings}))
    # Active/active volumes and clusters fail over by themselves, so their primaries may be at either site.
    volumes = (await _query(world, "volume list", site))["volumes"]
    groups = {each["group"] for each in volumes if each["quorum"] or each["mode"] == "active/active"}
    fixed = {each["name"] for each in volumes if each["group"] not in groups}
    primaries = {each["name"]: each["primary"] for each in health["volumes"] if each["name"] in fixed}
    for volume in volumes:
        name = volume["name"]
        is_renamed = volume["wwid"] != wwids.get(name, volume["wwid"])
        state[f"volume {name}"] = f"{_describe(volume)} {primaries.get(name)} {'new WWID' * is_renamed}"
        if volume["pair_state"].startswith(("in sync", "armed")) and site == "berlin":
            verification = await world.pairvol(f"volume verify {name}")
            state[f"replicas of {name}"] = "differ" if verification.status else "equal"
    schedules = (await _query(world, "snapshot schedule", site))["schedules"]
    state["schedules"] = " ".join(each["name"] for each in schedules)
    backups = (await _query(world, "backup list", site))["schedules"]
    state["backups"] = " ".join(f"{each['name']} {each['every_seconds']} {each['vault']}" for each in backups)
    credentials = (await _query(world, "site list --credentials", site))["grants"]
    state["tokens"] = " ".join(
        f"{each['name']} {sorted(each['sites'])}" for each in credentials if each["kind"] == "api"
    )
    stores = sorted(world.sites[site].disk.root.glob("*.img"))
    state["files with data"] = " ".join(path.name for path in stores if FileImage.read(path).extents)
    return state


async def _observe_vault(world: World) -> State:
    """Return the vault's settings, its volumes, and the backups that have a recovery point."""
    state = {"retention": (await _query(world, "backup vault", VAULT))["keep"]}
    findings = (await _query(world, "health", VAULT))["findings"]
    state["health"] = " ".join(sorted({f"{each['kind']}({each['subject']})" for each in findings}))
    for newest in (await _query(world, "backup list", VAULT))["points"]:
        points = (await _query(world, f"backup list {newest['name']}", VAULT))["points"]
        state[f"backup {newest['name']}"] = " ".join(sorted({each["problem"] or "valid" for each in points}))
    for volume in (await _query(world, "volume list", VAULT))["volumes"]:
        state[f"volume {volume['name']}"] = _describe(volume)
    return {f"{VAULT}: {key}": value for key, value in state.items()}


async def read_wwids(world: World) -> dict[str, str]:
    """Return the WWID of each volume at berlin."""
    return {volume["name"]: volume["wwid"] for volume in (await _query(world, "volume list"))["volumes"]}


async def _query(world: World, command: str, site: str = "berlin") -> Any:
    reply = await world.pairvol(f"{command} --json", site)
    document = json.loads(reply.output)
    assert "problem" not in document, f"{site}: pairvol {command}: {reply.error}"
    return document


def _observe_records(world: World, site: str) -> State:
    """Return every field of the records that commands store at ``site``."""
    labels = _label_link_keys(world)
    state: State = {}
    for name in _RECORDS:
        for path, value in _flatten(_read_record(world, site, name), name):
            state[f"{site}: {path}"] = labels.get(value, "unused credential") if "-----BEGIN" in value else value
    return state


def _label_link_keys(world: World) -> dict[str, str]:
    """Return a label for each certificate and private key in use, which is the same in every run."""
    labels = {}
    for name, site in world.machines.items():
        for kind, pem in _read_record(world, name, "site.json")["setup"]["key_pair"].items():
            age = "original" if json.dumps(pem) in site.original_record else "new"
            labels[pem] = f"{age} {kind} of {name}"
    return labels


def _read_record(world: World, site: str, name: str) -> Any:
    path = world.machines[site].disk.root / "secrets" / name
    return json.loads(path.read_text()) if path.exists() else {}


def _describe(row: dict[str, Any]) -> str:
    return " ".join(f"{path}={value}" for path, value in _flatten(row, ""))


def _flatten(value: Any, path: str) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each field of a JSON value."""
    if not isinstance(value, dict | list):
        yield path, _TIME.sub("TIME", str(value))
        return

    for key, member in value.items() if isinstance(value, dict) else enumerate(value):
        if key not in _IGNORED_KEYS:
            yield from _flatten(bool(member) if key in _GENERATED_KEYS else member, f"{path}.{key}")
