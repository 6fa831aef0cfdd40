"""The drop-in with the access rules of the catalog's hosts, and the files with their secrets. [IO]"""

from pathlib import PurePath

from storage_model.errors import UserError
from storage_model.management.catalog import Catalog
from target.array.array import Array
from target.array.reload import Reloader
from target.configuration.config import ArrayConfig
from target.configuration.schema import Document
from target.state.drop_in_store import SECRETS_DIRECTORY

HOSTS_DROP_IN = "hosts"
NOBODY = "iqn.2026-11.org.pairvol:nobody"
"""The initiator of a rule without volumes that replaces the last host, because an array without rules is open."""


def render_hosts(catalog: Catalog, site: str) -> tuple[list[Document], dict[str, bytes]]:
    """Return the access rules of the array with the serial number ``site``, and their secret files by name."""
    rules, files = [], {}
    for name, host in catalog.hosts.items():
        rule: Document = {"initiator": name, "volumes": catalog.list_host_volumes(host, site), "shim": True}
        rule |= {"read_only": host.is_read_only, **({"near": host.near == site} if host.near else {})}
        rule |= {"addresses": list(host.addresses)} if host.addresses else {}
        for kind, account in (("chap", host.chap), ("mutual", host.mutual)):
            if account is not None:
                files[file := _name_secret(name, kind)] = account.secret.encode()
                rule |= {f"{kind}_user": account.user, f"{kind}_secret_file": f"{SECRETS_DIRECTORY}/{file}"}
        rules.append(rule)
    return rules, files


def check_rules_can_change(config: ArrayConfig) -> None:
    """Raise UserError if the command line overrides the access rules of drop-ins."""
    if any(rule.origin.is_option for rule in config.access):
        raise UserError(
            "the array's --access options replace all other rules", fix="move them to its configuration file"
        )


async def apply_hosts(array: Array, reloader: Reloader, catalog: Catalog) -> None:
    """Make the access rules match ``catalog``, in at most one reload. Raises UserError."""
    drop_ins, (rules, files) = reloader.drop_ins, render_hosts(catalog, array.config.serial)
    before = drop_ins.documents.get(HOSTS_DROP_IN, {}).get("access", [])
    if rules:
        check_rules_can_change(reloader.config)
    elif before and len(before) == len(reloader.config.access):
        rules = [{"initiator": NOBODY, "volumes": []}]
    loaded = {
        _name_secret(rule.initiator, kind): account.secret.value
        for rule in reversed(array.secrets.access_rules)  # the first rule for an initiator applies
        for kind, account in (("chap", rule.chap), ("mutual", rule.mutual))
        if account is not None
    }
    if rules == before and files.items() <= loaded.items():
        return
    old_files = {PurePath(path).name for rule in before for key, path in rule.items() if key.endswith("_file")}
    for name, secret in files.items():
        if name not in old_files or loaded.get(name) != secret:
            await drop_ins.write_secret(name, secret)
    await reloader.apply({HOSTS_DROP_IN: {"access": rules} if rules else None})
    for name in old_files - files.keys():
        await drop_ins.write_secret(name, None)


def _name_secret(host: str, kind: str) -> str:
    return f"host-{host}.{kind}"
