"""The commands ``pairvol init`` and ``pairvol join``. [IO]"""

import argparse
import asyncio
import json
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT, describe_loopback_name
from storage_model.process.locations import default_state_dir
from storage_model.shell import format_command, join_lines
from target.api.commands.configuration import POOL_PREFIX
from target.api.protocol import JsonObject
from target.cli.systemd import ARRAY_SERVICE
from target.command_framework.command import LocalCommand
from target.command_framework.confirmation import add_confirmations
from target.management.setup.options import DEFAULT_RETENTION, LINK_PORT, VAULT_PORT
from target.runtime.output.times import TimeForm, format_time

if TYPE_CHECKING:
    from target.configuration.site_record import Setup

_EPILOG = """\
example:
  w$ sudo pairvol witness serve --systemd --address 192.0.2.9
  a$ sudo pairvol init --systemd berlin --address 192.0.2.1 \\
       --witness WITNESS_TOKEN
  b$ sudo pairvol join --systemd paris --address 192.0.2.2 JOIN_TOKEN

Continue with pairvol volume add and pairvol host add. Without --systemd, first start pairvol serve at both sites.

Both commands can be repeated. A join token works once, and expires after 24 hours.

exit status:
  0  success; for join, also if the first site does not answer and the array will complete the join
  2  invalid arguments, or a refused token or state directory, or a witness that init cannot use
"""


def add_state_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of a command that works on a state directory instead of a running array."""
    parser.add_argument(
        "-a", "--state-dir", metavar="DIR", help="default: /var/lib/pairvol for root, else ~/.local/state/pairvol"
    )
    parser.add_argument("--json", action="store_true", help="print the result as a JSON object")


def _add_init_arguments(parser: argparse.ArgumentParser) -> None:
    _add_site_arguments(parser)
    parser.add_argument("--target-name", metavar="IQN", help="the iSCSI target name of both sites (default: generated)")
    parser.add_argument(
        "--witness",
        action="append",
        metavar="TOKEN",
        help="the token of pairvol witness serve (-: standard input), or the URL of each member of an etcd cluster;"
        " for etcd with credentials, use pairvol witness set",
    )

    vault = parser.add_argument_group("vault")
    vault.add_argument("--vault", action="store_true", help="receive the backups of other sites, and print their token")
    text = f"the last N points, all:AGE, and periods that keep one each (default: {DEFAULT_RETENTION})"
    vault.add_argument("--keep", metavar="RETENTION", help=text)
    vault.add_argument("--vault-port", type=parse_port, metavar="N", help=f"for backups (default: {VAULT_PORT})")
    add_state_arguments(parser)


def _add_join_arguments(parser: argparse.ArgumentParser) -> None:
    _add_site_arguments(parser)
    parser.add_argument("token", metavar="TOKEN", help="the join token, or - to read it from standard input")
    parser.add_argument(
        "--file",
        action="append",
        default=[],
        metavar="VOLUME=PATH",
        help="for a replacement: overwrite this file or block device with the volume; repeatable"
        " (default: a new one in --store)",
    )
    add_confirmations(parser)
    add_state_arguments(parser)


def _add_site_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("site", metavar="SITE", help="the name of this site, such as berlin")
    text = "the address or host name at which hosts and the other site reach this one"
    parser.add_argument("--address", required=True, metavar="IP", help=text)
    text = "behind NAT, the local address; PORT is that of the link or the vault, if NAT translates it too"
    parser.add_argument("--listen", metavar="IP[:PORT]", help=text)
    parser.add_argument("--iscsi-port", type=parse_port, metavar="N", help=f"default: {ISCSI_PORT}")
    parser.add_argument(
        "--link-port", type=parse_port, metavar="N", help=f"for replication and joins (default: {LINK_PORT})"
    )
    add_store_arguments(parser)
    ARRAY_SERVICE.add_option(parser)
    parser.add_argument("--http", metavar="HOST:PORT", help="serve the web UI and metrics here")


def add_store_arguments(parser: argparse.ArgumentParser, group: argparse._ActionsContainer | None = None) -> None:
    """Add ``--store``, to ``group`` if that is given, and the options for a Ceph pool."""
    text = "the directory or Ceph pool for new volumes (default: the state directory)"
    (group or parser).add_argument("--store", type=_complete_store, metavar="DIR|rbd:POOL", help=text)
    parser.add_argument("--ceph-conf", type=os.path.abspath, metavar="FILE", help="the pool's Ceph configuration file")
    parser.add_argument("--ceph-user", metavar="NAME", help="the pool's Ceph user (default: admin)")


def check_store_arguments(args: argparse.Namespace) -> None:
    if getattr(args, "store", "") is None and (args.ceph_conf or args.ceph_user):
        raise UserError("--ceph-conf and --ceph-user require --store rbd:POOL", fix="add that, or omit them")


def _complete_store(text: str) -> str:
    return text if text.startswith(POOL_PREFIX) else os.path.abspath(text)


def parse_port(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 0 < int(text) <= 0xFFFF):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port number (1 to 65535)")
    return int(text)


def _format_settings(result: JsonObject) -> Iterator[str]:
    """Yield one line for each setting in the result of ``init`` or ``join``."""
    yield f"  state    {result['state_dir']}"
    yield f"  store    {result['store']}"
    yield f"  iSCSI    {result['portal']}, {result['iqn']}"

    if vault := result.get("vault"):
        yield f"  vault    {vault}, TLS, keeps {result['keep']}"
    else:
        yield f"  link     {result['link']}, TLS"
    if result.get("status") != "pending" and not vault:
        yield f"  witness  {', '.join(result['witness']) or 'none; automatic failover needs pairvol witness set TOKEN'}"

    if result["http"]:
        password = f", password in {file}" if (file := result["http_password_file"]) else ""
        yield f"  web UI   http://{result['http']}/{password}"
    if service := result.get("service"):
        yield f"  service  {service}, running and enabled at boot"
    if result.get("volumes"):
        yield f"  volumes  {', '.join(result['volumes'])}; {result['peer_site']} copies them once this array runs"


def _format_headline(result: JsonObject) -> str:
    site = result["site"]
    peer = result["peer_site"]
    if result.get("status") == "pending":
        return f"Site {site} is set up, but has not joined yet: {result['reason']}."
    if result.get("status") == "joined":
        return f"Site {site} has joined {peer}."
    return f"Site {site} is set up." if peer is None else f"Site {site} is already joined with {peer}."


def _format_result(result: JsonObject) -> Iterator[str]:
    """Yield the output of ``init``, ``join`` or ``site token``: the site's settings, and the operator's next steps."""
    if "site" in result:
        yield _format_headline(result)
        if result.get("reason") and result.get("status") not in ("pending", "joined"):
            yield result["reason"]
        yield from _format_settings(result)
        if not result["is_running"]:
            is_default = Path(result["state_dir"]) == default_state_dir()
            yield "Start the array:"
            yield "  pairvol serve" + ("" if is_default else format_command(" --state-dir {}", result["state_dir"]))
    if result.get("status") == "pending":
        yield f"The array completes the join as soon as {result['peer_site']} answers. Check with pairvol health."

    if token := result.get("vault_token"):
        yield "At a source, run this for each group. The token can add and read recovery points, so keep it secret:"
        yield format_command("  pairvol backup add NAME {}", token)
    if result.get("token"):
        expiry = format_time(result["expires_at"], TimeForm.MINUTE_AND_ZONE)
        yield f"At the second site, run this with its name and address. The token works once, until {expiry}:"
        command = "sudo pairvol join --systemd" if result.get("service") else "pairvol join"
        yield f"  {command} " + format_command("SITE --address IP {}", result["token"])


def _run_with_grants(args: argparse.Namespace, *, is_service: bool) -> JsonObject:
    """Run the command, and grant the paths that it names if the site is that of the service."""
    from target.cli.paths.commands import granted_for_setup  # slow to import; other site commands do not need these
    from target.management.setup.command_line import run_command

    run = run_command
    if getattr(args, "vault", False):
        from target.backup.vault.setup import run_init_vault

        run = run_init_vault

    with granted_for_setup(Path(args.state_dir or default_state_dir()), vars(args), is_new=is_service):
        return run(args)


def _load_setup(state_dir: Path) -> Setup:
    from target.state.site_files import SiteFiles  # slow to import

    setup = SiteFiles(state_dir).load_record().setup
    assert setup is not None
    return setup


def _check_ports_are_free() -> None:
    """Raise UserError if another program, such as another iSCSI target, has a port. The service would wait for it."""
    from storage_model.process.listening_sockets import probe_addresses  # slow to import

    setup = _load_setup(ARRAY_SERVICE.state_dir)
    for address in (*map(setup.localize, setup.portals), setup.local_link_address):
        asyncio.run(probe_addresses([address]))


def warn_if_loopback_name(host: str) -> None:
    """Warn if only this machine can reach a listener at ``host``. That is no error, because a lab may need no other."""
    with suppress(OSError, UnicodeError):  # the listener reports that
        addresses = [str(address[0]) for *_, address in socket.getaddrinfo(host, 0)]
        if problem := describe_loopback_name(host, addresses):
            print(f"pairvol: warning: {problem}, unless everything runs on this machine", file=sys.stderr)


def run_setup(args: argparse.Namespace) -> int:
    """Run ``init``, ``join`` or ``site token``."""
    check_store_arguments(args)
    if is_service := getattr(args, "systemd", False):
        ARRAY_SERVICE.check(args.state_dir or default_state_dir())
        ARRAY_SERVICE.create_user()

    result = _run_with_grants(args, is_service=is_service)
    if "site" in result:
        warn_if_loopback_name(_load_setup(Path(result["state_dir"])).local_link_address.host)

    if is_service:
        if not result["is_running"]:
            _check_ports_are_free()
        ARRAY_SERVICE.start()
        result["is_changed"] |= not result["is_running"]
        result |= {"is_running": True, "service": ARRAY_SERVICE.name}

    print(json.dumps(result, indent=2) if args.json else join_lines(_format_result(result)))
    return 0


COMMANDS = [
    LocalCommand(
        "init", "set up the first site or a vault, and print its token", run_setup, _add_init_arguments, epilog=_EPILOG
    ),
    LocalCommand(
        "join",
        "set up the second site, or a replacement for a lost site",
        run_setup,
        _add_join_arguments,
        epilog=_EPILOG,
    ),
]
