"""The errors for a volume or a snapshot that exists only at the other site. [IO]"""

from contextlib import suppress

from storage_model.errors import UserError
from storage_model.shell import format_command
from target.api.commands.snapshot import SNAPSHOT_RESTORE
from target.management.commands.snapshots import has_snapshot, name_for_peer
from target.management.commands.volume_facts import VolumeRequest, inspect_site
from target.management.execution.context import Context


def advise_running_at(site: str) -> str:
    """Return the fix for a command that works only at the other site, whose state directory is not known here."""
    local = f"give -a the state directory of {site}, on that site's machine"
    return f"run the command there: {local} (or use -a {site}, if you manage the sites remotely)"


async def find_at_peer(
    context: Context, name: str, snapshot: str | None = None, *, command: str = ""
) -> UserError | None:
    """Return an error that names the peer if it has the volume or snapshot that this site lacks, or else None."""
    array = context.array
    with suppress(UserError):  # there is no peer, it is not connected, or the name is malformed
        session = context.peer
        peer = array.config.peer_site_name
        fix = advise_running_at(peer)
        if snapshot is None:
            if (await session.run(inspect_site, VolumeRequest(name))).volume is not None:
                return UserError(f"volume {name} exists only at {peer}, not at {context.site}", fix=fix)
        elif await has_snapshot(session, name_for_peer(array, name), snapshot):
            problem = f"snapshot {snapshot} of {name} exists only at {peer}, not at {context.site}"
            is_local_only = command == SNAPSHOT_RESTORE.name  # its --site is only a safeguard
            return UserError(
                problem, fix=fix if is_local_only else format_command("repeat the command with --site {}", peer)
            )
    return None
