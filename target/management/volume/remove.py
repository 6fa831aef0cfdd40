"""The commands ``volume remove`` and ``volume list``. [IO]

A removal reverses ``volume add``: it hides the volume from hosts at both sites, deletes the pair, and then removes the
drop-ins. This array's drop-in goes last, so that a repeated command still finds the pair.
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress

from storage_model.errors import UserError, did_you_mean
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairVerb
from storage_model.protocol.management import JsonObject
from target.configuration.volumes import Pending
from target.management.context import Arguments, Context, PeerUnavailable
from target.management.volume.add import PAIR_CHANGE_SECONDS, POLL_SECONDS, change_pair
from target.management.volume.steps import CommandSite, VolumeFacts, describe_volume, find_pair, find_volume, take_name


async def list_volumes(context: Context, arguments: Arguments) -> JsonObject:
    """Return the volumes of this array, in the order of their LUNs."""
    config, rows = context.reloader.config, []
    for volume in sorted(config.volumes, key=lambda volume: volume.lun):
        if volume.lun in context.array.units:  # a reload may be removing it
            facts = describe_volume(context, volume)
            keys = ("lun", "wwid", "urls", "pending", "is_offline", "pair_state", "reserved_by")
            rows.append(
                {"name": volume.name, **facts.settings, "file": facts.location}
                | {key: getattr(facts, key) for key in keys}
            )
    return {"site": config.site_name, "volumes": rows}


async def remove_volume(context: Context, arguments: Arguments) -> JsonObject:
    """Remove a volume, at both sites if it has a pair. Return what has become of its data at each site."""
    name, erase, force = (
        take_name(arguments),
        arguments.take("erase", bool, False),
        arguments.take("force", bool, False),
    )
    arguments.reject_unknown_keys()
    config, here = context.reloader.config, CommandSite(context)
    # Without the volume, the peer may still have its half of an interrupted command.
    needs_peer = find_pair(config, name) or (find_volume(config, name) is None and config.remote_copy is not None)
    async with AsyncExitStack() as locks:
        if needs_peer:
            sites = [CommandSite(context, await locks.enter_async_context(context.both_sites())), here]
        else:
            await locks.enter_async_context(context.this_site())
            sites = [here]
        facts = {site: await site.inspect(name) for site in sites}
        volumes = {site: each.volume for site, each in facts.items() if each.volume is not None}
        volumes = {site: volume for site, volume in volumes.items() if site is here or volume.has_pair}
        if not volumes and not facts[here].was_removed:
            guess = did_you_mean(name, [volume.name for volume in config.volumes])
            raise UserError(f"there is no volume {name} at {here.name}{guess or '; see pairctl volume list'}")
        for site, volume in volumes.items():
            if volume.has_pair and not needs_peer:
                raise UserError(f"another command has just paired volume {name}", fix="repeat the command")
            _check_removable(name, site, volume, facts[site].source, erase=erase)
            _check_unused(name, site, volume, force=force)
        await _hide_and_unpair(context, name, volumes)
        for site, volume in volumes.items():
            await site.run("volume.drop" if volume.is_managed else "volume.unpair", name=name, erase=erase)
    return {
        "name": name,
        "sites": [
            {
                "site": site.name,
                "file": volume.location,
                "is_erased": erase,
                "defined_in": None if volume.is_managed else facts[site].source,
            }
            for site, volume in reversed(volumes.items())
        ],
    }


def _check_removable(name: str, site: CommandSite, volume: VolumeFacts, source: str, *, erase: bool) -> None:
    """Raise UserError unless a command may remove the volume, or at least the pair that a command has given it."""
    where = f"volume {name} at {site.name}"
    if not (volume.is_pair_managed if volume.has_pair else volume.is_managed) or (erase and not volume.is_managed):
        first = f"run pairctl delete {name}, " if volume.is_paired else ""
        raise UserError(
            f"{where} is defined in {source}", fix=f"{first}delete its sections there, and run pairctl reload"
        )
    if volume.is_managed and volume.is_named_by_lun:
        raise UserError(
            f"{where}: an access rule in {source} lists LUN {volume.lun}", fix="delete it from the rule first"
        )
    if volume.is_offline and volume.has_pair:
        raise UserError(f"{where} is offline, so its pair cannot be deleted", fix="see pairctl health")
    if erase and volume.is_offline:  # its file may be unmounted, or have been swapped with that of another volume
        raise UserError(f"{where} is offline, so {volume.location} may not be its file", fix="omit --erase")
    if erase and not volume.is_file:
        raise UserError(f"{where}: --erase deletes only regular files, not {volume.location}", fix="omit the option")


def _check_unused(name: str, site: CommandSite, volume: VolumeFacts, *, force: bool) -> None:
    if volume.reserved_by:
        raise UserError(
            f"volume {name} is reserved or registered by {', '.join(volume.reserved_by)}",
            fix="stop the cluster that uses it, or run sg_persist --out --clear --param-rk=KEY DEVICE on that host",
        )
    if volume.used_by and not force:
        raise UserError(
            f"volume {name} is in use at {site.name} by {', '.join(volume.used_by)}",
            fix=f"stop using it there and run pairctl host remove {volume.used_by[0]} --volume {name}, or log that"
            " host out, or add --force",
        )


async def _hide_and_unpair(context: Context, name: str, volumes: Mapping[CommandSite, VolumeFacts]) -> None:
    """Hide the volume from hosts and delete its pair. If that is refused, serve the volume as before."""
    try:
        for site in volumes:
            await site.run("volume.set-pending", name=name, pending=Pending.REMOVE.value)
        for site in volumes:  # a host may have registered since the first check
            if hidden := (await site.inspect(name)).volume:
                _check_unused(name, site, hidden, force=True)
        if any(volume.is_paired or not volume.is_settled for volume in volumes.values()):
            await change_pair(context, name, PairRequest(PairVerb.DELETE, context.array.config.serial))
    except PeerUnavailable:
        raise
    except UserError:
        for site, volume in volumes.items():
            with suppress(UserError):
                await site.run("volume.set-pending", name=name, pending=volume.pending)
        raise
    deadline = time.monotonic() + PAIR_CHANGE_SECONDS
    for site in volumes:  # after a crash, the peer may still be catching up with the delete
        while (now := (await site.inspect(name)).volume) and (now.is_paired or not now.is_settled):
            if time.monotonic() > deadline:
                raise UserError(f"the pair of volume {name} still exists at {site.name}", fix="see pairctl health")
            await asyncio.sleep(POLL_SECONDS)
