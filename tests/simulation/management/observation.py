"""The state of an installation, as the commands of ``pairvol`` and a host show it."""

import json
import re
from typing import Any

from tests.simulation.management.state_disk import FileImage
from tests.simulation.management.world import VAULT, World
from tests.simulation.management.writer import Writer

State = dict[str, str]
"""A description of each volume, host, snapshot and other subject, by site and name."""

_VOLUME_KEYS = "size", "mode", "group", "fence", "lun", "file", "pending", "is_offline", "pair_state", "reserved_by"
_HOST_KEYS = "volumes", "near", "read_only"
_TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:]+")
"""The time in a generated name, which depends on the fault."""


async def observe(world: World, writer: Writer, wwids: dict[str, str]) -> State:
    """Return the present state. ``wwids`` is the result of :func:`read_wwids` before the command."""
    state: State = {}
    for site in world.sites:
        state |= {f"{site}: {key}": value for key, value in (await _observe_site(world, site, wwids)).items()}
    for host in (host for site in (await _query(world, "host list"))["sites"] for host in _name_hosts(site)):
        state[host["name"]] = _select(host, _HOST_KEYS)
    for each in (await _query(world, "snapshot list"))["snapshots"]:
        if each["kind"] == "user":
            subject = f"{each['site']}: snapshot {each['name']} {_TIME.sub('TIME', each['snapshot'])}"
            state[subject] = _select(each, ("state", "exported_to"))
    for each in (await _query(world, "site list"))["sites"]:
        state[f"{each['name']}: addresses"] = _select(each, ("link_address", "portals"))
    if world.machines[VAULT].is_running:
        state |= await _observe_vault(world)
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
        state[f"volume {name}"] = f"{_select(volume, _VOLUME_KEYS)} {primaries.get(name)} {'new WWID' * is_renamed}"
        if volume["pair_state"].startswith(("in sync", "armed")) and site == "berlin":
            verification = await world.pairvol(f"volume verify {name}")
            state[f"replicas of {name}"] = "differ" if verification.status else "equal"
    schedules = (await _query(world, "snapshot schedule", site))["schedules"]
    state["schedules"] = " ".join(each["name"] for each in schedules)
    backups = (await _query(world, "backup list", site))["schedules"]
    state["backups"] = " ".join(_select(each, ("name", "every_seconds", "vault")) for each in backups)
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
        state[f"volume {volume['name']}"] = _select(volume, _VOLUME_KEYS)
    return {f"{VAULT}: {key}": value for key, value in state.items()}


async def read_wwids(world: World) -> dict[str, str]:
    """Return the WWID of each volume at berlin."""
    return {volume["name"]: volume["wwid"] for volume in (await _query(world, "volume list"))["volumes"]}


async def _query(world: World, command: str, site: str = "berlin") -> Any:
    reply = await world.pairvol(f"{command} --json", site)
    document = json.loads(reply.output)
    assert "problem" not in document, f"{site}: pairvol {command}: {reply.error}"
    return document


def _name_hosts(site: dict[str, Any]) -> list[dict[str, Any]]:
    return [host | {"name": f"{site['site']}: host {host['name']}"} for host in site["hosts"]]


def _select(row: dict[str, Any], keys: tuple[str, ...]) -> str:
    return " ".join(str(row[key]).rpartition("/")[2] if key == "file" else str(row[key]) for key in keys)
