"""The command ``pairvol init --vault``. [IO]"""

import argparse
from dataclasses import replace
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.address import Address
from target.api.protocol import JsonObject
from target.backup.model.requests import FIRST_SOURCE
from target.backup.vault.settings import load_settings, set_up_vault
from target.catalog.retention import parse_retention
from target.management.setup.command_line import parse_init_options, parse_state_dir
from target.management.setup.commands import PlannedSite, SiteOptions, check_options
from target.management.setup.options import VAULT_PORT
from target.management.setup.site_directory import SiteDirectory


def run_init_vault(args: argparse.Namespace) -> JsonObject:
    """Validate the arguments, run the command and return its result. Raises UserError or OSError."""
    options = parse_init_options(args)
    if args.witness:
        raise UserError("a vault needs no witness", fix="omit --witness")
    return init_vault(parse_state_dir(args), options, args.vault_port, args.keep)


def init_vault(state_dir: Path, options: SiteOptions, port: int | None, keep: str | None) -> JsonObject:
    """Set up a site that receives backups, and return its settings with its token. Raises UserError."""
    if keep is not None:
        parse_retention(keep, "--keep")
    check_options(state_dir, options)
    listen_port = None if options.listen is None else options.listen.port  # that of the vault, and not of the link
    options = replace(options, listen=options.listen and Address(options.listen.host, 0))

    directory = SiteDirectory(state_dir)
    with directory.try_lock() as is_stopped:
        site = PlannedSite(directory, options, None, is_stopped=is_stopped)
        local_port = listen_port or port or VAULT_PORT
        if local_port in (site.setup.link_address.port, site.setup.portals[0].port):
            raise UserError(f"the site already uses port {local_port}", fix="choose another --vault-port")

        old_settings = load_settings(directory)
        settings = set_up_vault(directory, site.setup, port, listen_port, keep, is_stopped=is_stopped)
        site.is_changed |= settings != old_settings
        if is_stopped:
            site.save()

        token = settings.format_token(FIRST_SOURCE)
        keep = str(settings.rules.keep)
        return site.describe(peer_site=None, vault=str(settings.address), keep=keep, vault_token=token)
