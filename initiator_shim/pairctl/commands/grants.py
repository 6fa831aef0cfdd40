"""The commands ``pairctl grant list``, ``rotate`` and ``revoke``. [IO]"""

import argparse
import time

from initiator_shim.pairctl.array_view import format_table
from initiator_shim.pairctl.commands.registry import SiteRule, array_command
from storage_model.management.grants import (
    GRANT_LIST,
    GRANT_REVOKE,
    GRANT_ROTATE,
    Grant,
    GrantListResult,
    GrantRotateResult,
)


def _format_list(result: GrantListResult) -> str:
    heading = ("KIND", "NAME", "SITES", "EXPIRES", "DETAIL")
    rows = [(each.kind, each.name, ", ".join(each.sites), _format_expiry(each), each.detail) for each in result.grants]
    header, *table = format_table([heading, *rows])
    lines = [header]
    for line, grant in zip(table, result.grants, strict=True):
        commands = ("rotate", grant.rotate), ("revoke", grant.revoke)
        lines += [line, *(f"  {verb}: {command}" for verb, command in commands if command)]
    if result.missing_site:
        lines.append(f"{result.missing_site} is not connected, so its grants are not listed")
    return "\n".join(lines)


def _format_expiry(grant: Grant) -> str:
    return "-" if grant.expires_at is None else time.strftime("%Y-%m-%d %H:%M", time.localtime(grant.expires_at))


def _add_rotate_arguments(parser: argparse.ArgumentParser) -> None:
    text = "the administrator's secret at both sites, or the password of this site's web UI"
    parser.add_argument("name", choices=("admin", "web"), help=text)


def _format_rotation(result: GrantRotateResult) -> str:
    text = f"the old secret no longer works at {' and '.join(result.sites)}; the new one is in {result.file}"
    return f"{text}\n{result.absent_site} accepts the old one until it connects" if result.absent_site else text


COMMANDS = [
    array_command(
        GRANT_LIST,
        "list tokens, accounts, certificates and exports, with the commands that rotate and revoke them",
        _format_list,
        sites=SiteRule.ANY,
    ),
    array_command(GRANT_ROTATE, "replace a generated secret", _format_rotation, _add_rotate_arguments),
    array_command(
        GRANT_REVOKE,
        "invalidate a join token",
        lambda result: f"{result.site} no longer accepts the token {result.name}",
        lambda parser: parser.add_argument("name", metavar="TOKEN", help="the token's name in pairctl grant list"),
    ),
]
