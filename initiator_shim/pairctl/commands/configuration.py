"""The commands ``pairctl reload``, ``pairctl config show`` and ``pairctl profile``. [IO]"""

import tomli_w

from initiator_shim.pairctl.commands.registry import SiteRule, array_command
from storage_model.management.configuration import CONFIG_SHOW, PROFILE, RELOAD, ReloadResult
from storage_model.protocol.management import JsonObject


def _format_reload(result: ReloadResult) -> str:
    changes = result.changes
    return "\n".join((*changes, f"{result.site}: configuration reloaded{'' if changes else '; nothing changed'}"))


def _format_config(document: JsonObject) -> str:
    """Format a document with one section for each table and entry, as in a hand-written file."""
    sections = []
    for name, value in document.items():
        headed = [(f"[[{name}]]", entry) for entry in value] if isinstance(value, list) else [(f"[{name}]", value)]
        sections += [f"{heading}\n{tomli_w.dumps(table)}" for heading, table in headed]
    return "\n".join(sections).rstrip()


COMMANDS = [
    array_command(
        RELOAD, "apply the edited configuration files, and print the changes", _format_reload, sites=SiteRule.CHOSEN
    ),
    array_command(CONFIG_SHOW, "print the configuration in effect, as TOML", _format_config),
    array_command(
        PROFILE,
        "print a profile with the administrator's account, for pairctl on another machine",
        lambda profile: _format_config(profile.as_json()),
        epilog="Save the output there as ~/.config/pairvol/pairctl.toml, with mode 600.",
    ),
]
