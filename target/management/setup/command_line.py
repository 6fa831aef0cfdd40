"""Validation of the arguments of ``pairvol init``, ``join`` and ``site token``, and their execution. [IO]"""

import argparse
import asyncio
import os
from dataclasses import replace
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.address import Address, is_wildcard_address, parse_address, parse_host, peer_address
from storage_model.options.token import JoinToken
from storage_model.process.locations import default_state_dir
from target.api.plan import Consent
from target.api.prompt import read_token
from target.api.protocol import JsonObject
from target.catalog.witness import WitnessSettings
from target.configuration.config import check_iqn
from target.configuration.schema import Origin, read_table
from target.configuration.volumes import check_name
from target.configuration.witness import WitnessConfig
from target.management.setup import commands
from target.management.setup.default_store import parse_default_store
from target.management.setup.witness_access import check_built_in_witness, check_etcd, find_token, resolve_token
from target.volumes.linux.block_device import find_stable_path


def _site_options(args: argparse.Namespace) -> commands.SiteOptions:
    """Return the options that ``init`` and ``join`` share. Raises UserError."""
    host = parse_host(args.address, "--address", "--iscsi-port or --link-port")
    if is_wildcard_address(host) or "%" in host:
        raise UserError(
            f"--address {args.address}: give the address that the other site connects to, such as 192.0.2.1"
        )

    http = None if args.http is None else parse_address(args.http, "--http")
    return commands.SiteOptions(
        check_name(args.site, "SITE"),
        host,
        args.iscsi_port,
        args.link_port,
        http,
        listen=None if args.listen is None else _parse_listen(args.listen),
        default_store=None if args.store is None else parse_default_store(args.store, args.ceph_conf, args.ceph_user),
    )


def _parse_listen(text: str) -> Address:
    return Address(text, 0) if peer_address(text) else parse_address(text, "--listen", default_port=0)


def _read_witness(args: argparse.Namespace) -> WitnessSettings | None:
    """Test and return the witness of ``--witness``, if any. Raises UserError."""
    if args.witness is None:
        return None
    if token := find_token(args.witness, ()):
        settings = resolve_token(token)
        check_built_in_witness(token, settings)
        return settings
    config = read_table(WitnessConfig, {"endpoints": args.witness}, Origin(option_names={"endpoints": "--witness"}))
    check_etcd(config)
    return WitnessSettings(tuple(config.urls), keep_credentials=False)


def _parse_files(texts: list[str]) -> dict[str, str]:
    files = {}
    for text in texts:
        name, _, path = text.partition("=")
        if not path:
            raise UserError(f"--file {text}: give VOLUME=PATH, such as db=/dev/vg0/db")
        files[name] = path = find_stable_path(path)
        if os.path.isdir(path) or not os.path.exists(path if path.startswith("/dev/") else os.path.dirname(path)):
            raise UserError(f"--file {text}: give a block device, or a file in an existing directory")
    return files


def parse_state_dir(args: argparse.Namespace) -> Path:
    return default_state_dir() if args.state_dir is None else Path(os.path.abspath(args.state_dir))


def parse_init_options(args: argparse.Namespace) -> commands.SiteOptions:
    """Return the options of ``pairvol init`` that every site has. Raises UserError."""
    target_name = None if args.target_name is None else check_iqn(args.target_name, "--target-name")
    return replace(_site_options(args), target_name=target_name)


def run_command(args: argparse.Namespace) -> JsonObject:
    """Run the command ``args.verb`` and return its result. Raises UserError or OSError."""
    state_dir = parse_state_dir(args)
    if args.verb == "site token":
        return commands.issue_token(state_dir) | {"is_changed": True}

    if args.verb == "init":
        options = parse_init_options(args)
        if (args.keep, args.vault_port) != (None, None):
            raise UserError("--keep and --vault-port require --vault", fix="add --vault")
        return commands.init(state_dir, options, _read_witness(args))

    token = JoinToken.decode(read_token(args.token))
    options = _site_options(args)
    files = _parse_files(args.file)
    return asyncio.run(
        commands.join(state_dir, options, token, files, Consent.parse(args.accept, is_forced=args.force))
    )
