"""The commands ``pairvol config show``, ``check``, ``reload`` and ``example``. [IO]"""

import argparse
import asyncio
from pathlib import Path

import tomli_w

from storage_model.quoting import escape_controls
from storage_model.shell import join_lines
from target.api.commands.configuration import CONFIG_SHOW, RELOAD, ReloadResult
from target.api.protocol import JsonObject
from target.command_framework.client import array_command
from target.command_framework.command import SURPLUS_WORD, LocalCommand
from target.command_framework.connection import SiteRule, select_state_dir
from target.management.pair_control.exit_codes import OK


def _format_reload(result: ReloadResult) -> str:
    summary = f"{result.site}: configuration reloaded"
    if result.changes:
        return join_lines((*result.changes, summary))
    if result.has_file:
        return f"{summary}; nothing changed"
    return (
        f"{summary}; nothing changed, and the array has no settings from a file\n"
        "To use a new file, restart the array. The service reads /etc/pairvol/array.toml; otherwise add --config FILE."
    )


def _format_config(document: JsonObject) -> str:
    """Format a document with one section for each table and entry, as in a hand-written file."""
    sections = []
    for name, value in document.items():
        headed = [(f"[[{name}]]", entry) for entry in value] if isinstance(value, list) else [(f"[{name}]", value)]
        sections += [f"{heading}\n{tomli_w.dumps(table)}" for heading, table in headed]
    return "\n".join(sections).rstrip()


def find_examples() -> dict[str, Path]:
    """Return the paths of the commented example configurations, by name."""
    package = Path(__file__).parents[2]
    folder = package / "examples"  # in an installed package; a checkout has them in scripts/examples
    folder = folder if folder.is_dir() else package.parent / "scripts" / "examples"
    return {file.stem: file for file in folder.glob("*.toml")}


def _add_example_arguments(parser: argparse.ArgumentParser) -> None:
    names = sorted(find_examples())
    parser.add_argument("name", choices=names, metavar="NAME", help=", ".join(names))


def _print_example(args: argparse.Namespace) -> int:
    print(find_examples()[args.name].read_text(encoding="utf-8"), end="")
    return OK


def _add_check_arguments(parser: argparse.ArgumentParser) -> None:
    from target.command_framework.array_options import add_array_arguments  # slow to import

    add_array_arguments(parser)


def _check(args: argparse.Namespace) -> int:
    from target.assembly.config_source import ConfigSource
    from target.cli.array import parse_fault_control
    from target.cli.check import check_start
    from target.configuration.credentials import load_secrets
    from target.iscsi.access import admits_everybody

    # A file or volumes describe an array completely, as they do for pairvol serve.
    if not (args.config or args.volume):
        args.state_dir = select_state_dir(args)

    with ConfigSource.from_options(args).preview() as (config, state):
        control = parse_fault_control(args, config.allow_faults)
        asyncio.run(check_start(config, state))
    if config.open_luns is not None:
        if not config.access:
            print("note: without an access rule, only root and the array's own user can use its stored data")
        if control is not None and control.token is None and not admits_everybody(load_secrets(config).access_rules):
            print("note: without --fault-token-env, only root and the array's own user can use --fault-control")
    print(f"{escape_controls(config.source)}: configuration is valid")
    return OK


COMMANDS = [
    array_command(CONFIG_SHOW, "print the configuration in effect, as TOML", _format_config),
    LocalCommand(
        "config check",
        "check that pairvol serve would start with these options",
        _check,
        _add_check_arguments,
        replaced_options={SURPLUS_WORD: "--config FILE"},
    ),
    array_command(
        RELOAD, "apply the edited configuration files, and print the changes", _format_reload, sites=SiteRule.CHOSEN
    ),
    LocalCommand("config example", "print a commented configuration file", _print_example, _add_example_arguments),
]
