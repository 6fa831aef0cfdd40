"""The commands ``pairctl reload``, ``pairctl config show`` and ``pairctl profile``. [IO]"""

import tomli_w

from initiator_shim.pairctl.commands.registry import SiteRule, management_command
from storage_model.protocol.management import JsonObject


def _format_reload(result: JsonObject) -> str:
    changes = result["changes"]
    return "\n".join((*changes, f"{result['site']}: configuration reloaded{'' if changes else '; nothing changed'}"))


def _format_config(document: JsonObject) -> str:
    """Format a document with one section for each table and entry, as in a hand-written file."""
    sections = []
    for name, value in document.items():
        headed = [(f"[[{name}]]", entry) for entry in value] if isinstance(value, list) else [(f"[{name}]", value)]
        sections += [f"{heading}\n{tomli_w.dumps(table)}" for heading, table in headed]
    return "\n".join(sections).rstrip()


COMMANDS = [
    management_command(
        "reload", "apply the edited configuration files, and print the changes", _format_reload, sites=SiteRule.CHOSEN
    ),
    management_command("config show", "print the configuration in effect, as TOML", _format_config),
    management_command(
        "profile",
        "print a profile with the administrator's account, for pairctl on another machine",
        _format_config,
        epilog="Save the output there as ~/.config/pairvol/pairctl.toml, with mode 600.",
    ),
]
