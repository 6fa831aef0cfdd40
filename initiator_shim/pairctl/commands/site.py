"""The commands ``pairctl site replace`` and ``remove``. [IO]"""

import time

from initiator_shim.pairctl.commands.registry import array_command
from storage_model.management.site import SITE_REMOVE, SITE_REPLACE, SiteRemoveResult, SiteReplaceResult

_EPILOG = """\
Run this on the machine of the site that survives. Nothing changes until the token is used. Then the lost machine is
locked out, and the new one receives its identity, volumes, hosts and witness. WWIDs and reservations stay.
"""


def _format_replace(result: SiteReplaceResult) -> str:
    site, survivor = result.site, result.survivor
    if result.status == "rebuilding":
        return f"{site} has been replaced, and {survivor} is copying the volumes to it; follow with pairctl watch"
    expiry = time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(result.expires_at))
    lines = [
        f"On the new machine, run this with its address. The token works once, until {expiry}:",
        f"  pairvol join {site} --address {result.address} {result.token}",
        f"Then start pairvol-array there. {survivor} copies all volumes to it, and locks the old machine out.",
        "The administrator's secret changes at that time; run pairctl profile again for remote administration.",
        f"If {site} returns before, the token is void.",
    ]
    if volumes := result.external_volumes:
        options = " ".join(f"--file {name}=PATH" for name in volumes)
        lines.append(f"To keep volumes outside its state directory, as {survivor} does, add {options}")
    return "\n".join(lines)


def _format_removal(result: SiteRemoveResult) -> str:
    return (
        f"{result.site} is removed, and {result.survivor} has a new administrator's secret.\n"
        f"To keep using {result.site} alone, run there: pairctl site remove {result.survivor} --force"
    )


COMMANDS = [
    array_command(
        SITE_REPLACE,
        "print a token with which a new machine replaces the lost site",
        _format_replace,
        lambda parser: parser.add_argument("name", metavar="SITE", help="the lost site"),
        epilog=_EPILOG,
    ),
    array_command(
        SITE_REMOVE,
        "remove the other site for good, once no volume is replicated",
        _format_removal,
        lambda parser: parser.add_argument("name", metavar="SITE", help="the other site"),
    ),
]
