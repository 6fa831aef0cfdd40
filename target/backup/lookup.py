"""The lookup of the backup and the vault that a command names, and the right to use them. [IO]"""

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from storage_model.errors import ErrorCode, UserError
from storage_model.options.token import VaultToken
from storage_model.quoting import shorten
from storage_model.shell import format_command
from target.api.local_fields import explain_local_only
from target.backup.data_path.transport import VaultClient
from target.backup.model.protocol import VaultAccess
from target.backup.service import get_backups
from target.backup.vault.copied_vault import CopiedVault
from target.backup.vault.service import VaultService
from target.configuration.volumes import check_name
from target.management.execution.context import Context
from target.management.execution.scheduled_job import find_served


def check_backup_name(text: str) -> str:
    """Return ``text`` if it is a valid ``NAME`` or, as a vault has them, ``NAME@SOURCE``. Raises UserError."""
    for part in text.split("@", 1):
        check_name(part, "NAME")
    return text


def explain_no_backup(context: Context, name: str, missing: str, fix: str) -> UserError:
    """Return the error that ``name`` has no ``missing`` object, or else that it is backed up with its group."""
    service = get_backups(context).vault_service
    points = {} if service is None else service.vault.list_points()
    volumes = {backup: [shape.name for shape in received[-1].volumes] for backup, received in points.items()}
    for group in context.catalog.version.catalog.backups:
        volumes[group] = [each.name for each in find_served(context.array, group)]

    # Suggest the backup that the operator may mean: another source's, the group's, or those of its volumes.
    if others := [each for each in points if each.startswith(f"{name}@")]:
        return UserError(f"the first source has no backup {name}", fix=f"give {' or '.join(others[:3])} instead")
    for group, names in volumes.items():
        if group != name and name in names:
            return UserError(f"volume {name} is backed up with its group {group}", fix=f"give {group} instead")
    if separate := [each for each in context.array.volumes.groups.expand([name]) if each != name and each in volumes]:
        problem = f"group {name} has no {missing}, because its volumes are backed up separately"
        return UserError(problem, fix=f"give one of them: {', '.join(separate)}")
    return UserError(f"there is no {missing} of {shorten(name)}", fix=fix)


def connect(context: Context, name: str | None, token: str | None) -> list[AbstractContextManager[VaultAccess]]:
    """Return the vault of ``token``, or else that of the backup ``name``, or else all known ones. Raises UserError.

    Instead of a token, ``token`` can be the absolute path of a vault's directory.
    """
    if token is not None and token.startswith("/"):
        return [CopiedVault(Path(token))]
    if token is not None:
        if not context.is_administrator:  # the token makes the array connect to any address
            raise UserError("--vault needs an administrator", fix="omit it", code=ErrorCode.FORBIDDEN)
        return [VaultClient(VaultToken.decode(token))]

    backups = context.catalog.version.catalog.backups
    service = get_backups(context).vault_service
    if name in backups:
        return [VaultClient(VaultToken.decode(backups[name].token), backups[name].vault)]

    sites = {backup.token: backup.vault for backup in backups.values()}
    vaults: list[AbstractContextManager[VaultAccess]] = []
    if service is not None and _is_own_administrator(context):
        vaults.append(nullcontext(service.vault))
        # An array that backs up to its own vault must not list it twice.
        sites = {token: site for token, site in sites.items() if not is_own_vault(context, token)}
    vaults += [VaultClient(VaultToken.decode(token), site) for token, site in sites.items()]

    if name is not None and not vaults:
        command = format_command("pairvol backup add {} TOKEN", name)
        raise UserError(
            f"there is no backup of {name}",
            fix=f"add one with {command}, or name the vault of an earlier one with --vault TOKEN",
        )
    return vaults


def require_vault(context: Context) -> VaultService:
    """Return this array's vault. Raises UserError if it has none, or if the caller may not be its administrator.

    The API's tokens are in the catalog, so a site that has joined the vault can issue one.
    """
    if (service := get_backups(context).vault_service) is None:
        raise UserError(
            f"{context.site} is not a vault", fix="run the command at the vault; pairvol init --vault sets one up"
        )
    if not _is_own_administrator(context):
        raise explain_local_only("at a vault with a second site, this command")
    return service


def is_own_vault(context: Context, token: str) -> bool:
    service = get_backups(context).vault_service
    return service is not None and service.settings.fingerprint == VaultToken.decode(token).fingerprint


def _is_own_administrator(context: Context) -> bool:
    return context.is_local or context.array.peer is None
