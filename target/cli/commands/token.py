"""The commands ``pairvol token add`` and ``pairvol token remove``. [IO]"""

import argparse
import json

from storage_model.shell import format_command
from target.api.commands.api_access import TOKEN_ADD, TOKEN_REMOVE, ApiSite, TokenAddResult, TokenRemoveResult
from target.command_framework.client import array_command
from target.command_framework.connection import SiteRule

_ADD_EPILOG = """\
example:
  berlin$ sudo pairvol site set --api 192.0.2.1
  paris$  sudo pairvol site set --api 192.0.2.2
  berlin$ sudo pairvol token add alice

The output is a profile. Save it on the other machine as ~/.config/pairvol/default.toml, with mode 600.
"""


def _add_name(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="the person or program that uses it, as the events show it")


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    parser.add_argument("--read-only", action="store_true", help="allow only the commands that change nothing")
    parser.add_argument("--new-secret", action="store_true", help="replace the token if it exists")


def _format_profile(result: TokenAddResult) -> str:
    """Return a profile, with all advice in its comments."""
    role = "read-only" if result.read_only else "administrator"
    if result.token is None:
        lines = [f"# The {role} token {result.name} exists, and cannot be shown again. To replace it: --new-secret"]
    else:
        lines = [
            f"# The {role} token {result.name}, which is shown only once.",
            "# Save this as ~/.config/pairvol/default.toml, with mode 600.",
            f'token = "{result.token}"',
        ]

    if result.absent_site:
        lines.append(f"# {result.absent_site} is not connected, so it is not listed, and gets the token later.")
    if not result.sites:
        lines.append("# No site has a TLS listener. Run pairvol site set --api IP at each, and repeat this command.")
    return "\n".join((*lines, *map(_format_site, result.sites)))


def _format_site(site: ApiSite) -> str:
    curl = format_command(
        """curl --insecure --pinnedpubkey {} --oauth2-bearer "$TOKEN" -d '{{}}' {}/v1/health""",
        site.pinned_key,
        site.url,
    )
    return f"""
[[arrays]]
site = {json.dumps(site.site)}
url = {json.dumps(site.url)}
fingerprint = {json.dumps(site.fingerprint)}
# {curl}"""


def _format_removal(result: TokenRemoveResult) -> str:
    if not result.has_existed:
        return (
            f"there is no token {result.name}, so nothing was revoked; tokens: {', '.join(result.remaining) or 'none'}"
        )
    text = f"token {result.name} is revoked"
    if result.absent_site:
        return f"{text}, but {result.absent_site} accepts it until it reaches this site or the witness"
    return text


COMMANDS = [
    array_command(
        TOKEN_ADD,
        "create a token for the API, and print a profile for another machine",
        _format_profile,
        _add_arguments,
        epilog=_ADD_EPILOG,
        sites=SiteRule.ANY,
    ),
    array_command(TOKEN_REMOVE, "revoke a token for the API", _format_removal, _add_name, sites=SiteRule.ANY),
]
