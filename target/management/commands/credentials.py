"""The commands ``site list --credentials``, ``site rekey`` and ``site revoke``. [IO]

The listing is derived from the state in effect, so it cannot differ from it. Each credential names the commands that
rotate and revoke it. This module implements those that belong to no other noun.
"""

import asyncio
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Request
from storage_model.options.secret import SecretSource
from storage_model.process.locations import SECRETS_DIRECTORY
from storage_model.quoting import quote
from storage_model.shell import format_command
from target.api.advice import rebuild_command
from target.api.commands.credentials import (
    CREDENTIAL_LIST,
    CREDENTIAL_REVOKE,
    CREDENTIAL_ROTATE,
    Credential,
    CredentialKind,
    CredentialListResult,
    CredentialRevokeRequest,
    CredentialRevokeResult,
    CredentialRotateResult,
)
from target.api.plan import Plan
from target.configuration.derivation import WEB_PASSWORD
from target.iscsi.access import NOBODY
from target.management.execution.context import Context, PeerUnavailable, handles, step
from target.management.setup.greeting import format_fingerprint
from target.management.setup.site_directory import SiteDirectory
from target.network.certificates import is_self_signed, list_expiry_dates


@handles(CREDENTIAL_LIST)
async def list_credentials(context: Context, request: Request) -> CredentialListResult:
    """Return the credentials of both sites. One that is equal at both has one entry."""
    by_site = {context.site: await context.run(read_credentials, request)}
    missing_site = None
    if context.array.peer is not None:
        try:
            by_site[context.peer.site] = [
                replace(each, rotate=rebuild_command(each.rotate), revoke=rebuild_command(each.revoke))
                for each in await context.peer.run(read_credentials, request)
            ]
        except PeerUnavailable:
            missing_site = context.array.config.peer_site_name

    sites: dict[Credential, list[str]] = {}
    for site, credentials in by_site.items():
        for credential in dict.fromkeys(credentials):
            sites.setdefault(credential, []).append(site)
    ordered = sorted(sites, key=lambda credential: (list(CredentialKind).index(credential.kind), credential.name))
    return CredentialListResult(
        tuple(replace(credential, sites=tuple(sites[credential])) for credential in ordered), missing_site
    )


@step("grants.read", is_read_only=True)
async def read_credentials(context: Context, request: Request) -> list[Credential]:
    """Return the credentials of this array, without ``sites``."""
    link = await _list_link_certificates(context)
    tokens = await _list_tokens(context)
    services = *_list_witness_credentials(context), *context.backups.list_tokens()
    return [*tokens, *link, *_list_api_tokens(context), *_list_accounts(context), *services, *_list_exports(context)]


async def _list_tokens(context: Context) -> list[Credential]:
    """Return the tokens that a machine could use now."""
    config = context.array.config
    peer = context.array.peer
    if config.state_dir is None:
        return []
    record = await asyncio.to_thread(SiteDirectory(Path(config.state_dir)).load_joins)

    credentials = []
    for token in record.issued:
        is_open = token.outage is None if peer is None else not token.has_outage_ended(peer.generation.own)
        if is_open and not token.used_by and time.time() < token.expires_at:
            detail = "adds a second site" if token.outage is None else f"replaces {config.peer_site_name}"
            revoke = format_command("pairvol site revoke {}", token.name)
            credentials.append(
                Credential(CredentialKind.TOKEN, token.name, detail, revoke=revoke, expires_at=token.expires_at)
            )
    return credentials


async def _list_link_certificates(context: Context) -> list[Credential]:
    """Return this array's certificate, and those that it accepts: the peer's, or that of a CA."""
    peer = context.array.peer
    config = context.array.config
    if peer is None or (tls := peer.link.tls) is None:
        return []
    is_direct = await asyncio.to_thread(is_self_signed, tls.certificate)
    owners = dict.fromkeys(tls.trusted, config.peer_site_name if is_direct else "CA") | {tls.certificate: context.site}
    rotate = "" if context.record.setup is None else "pairvol site rekey link"
    return [
        Credential(CredentialKind.LINK, owner, format_fingerprint(certificate), rotate, expires_at=expiry.timestamp())
        for certificate, owner in owners.items()
        for _, expiry in list_expiry_dates({owner: [certificate]})
    ]


def _list_api_tokens(context: Context) -> Iterator[Credential]:
    if context.array.config.state_dir is None:
        return
    for name, token in context.catalog.version.catalog.tokens.items():
        detail = "read-only token" if token.is_read_only else "administrator's token"
        yield Credential(
            CredentialKind.API,
            name,
            detail,
            format_command("pairvol token add {} --new-secret", name),
            format_command("pairvol token remove {}", name),
        )


def _list_accounts(context: Context) -> Iterator[Credential]:
    """Yield the access rules, the account for discovery and the password of the web UI."""
    config = context.reloader.config
    for rule in config.access:
        detail = "no CHAP" if rule.chap is None else f"CHAP user {rule.chap.user}{', mutual' if rule.mutual else ''}"
        if rule.admin:
            yield Credential(CredentialKind.ADMIN, rule.initiator, detail)
        elif config.state_dir is not None and rule.initiator in context.catalog.version.catalog.hosts:
            rotate = format_command("pairvol host set {} --new-secret", rule.initiator) if rule.chap else ""
            yield Credential(
                CredentialKind.HOST,
                rule.initiator,
                detail,
                rotate,
                format_command("pairvol host remove {}", rule.initiator),
            )
        elif rule.initiator != NOBODY:
            yield Credential(CredentialKind.HOST, rule.initiator, detail)
    if not config.access:
        yield Credential(CredentialKind.HOST, "*", "no access rules, so local root and the array's user are admitted")

    if config.discovery.chap is not None:
        yield Credential(CredentialKind.HOST, "discovery", f"CHAP user {config.discovery.chap.user}")
    if config.web is not None and config.web.token is not None:
        rotate = "pairvol site rekey web" if _is_generated(context, config.web.token, WEB_PASSWORD) else ""
        yield Credential(CredentialKind.WEB, str(config.web.address), "password", rotate)


def _list_witness_credentials(context: Context) -> Iterator[Credential]:
    if (witness := context.array.config.witness) is None:
        return
    details: list[tuple[str, float | None]] = [(f"user {witness.user}", None)] if witness.user else []
    details += [
        (label, date.timestamp()) for label, date in list_expiry_dates(context.array.remote.witness.certificates)
    ]
    rotate = "pairvol witness set TOKEN"
    revoke = "pairvol witness remove"
    for detail, expires_at in details or [("no credentials", None)]:
        yield Credential(CredentialKind.WITNESS, witness.urls[0], detail, rotate, revoke, expires_at)


def _list_exports(context: Context) -> Iterator[Credential]:
    config = context.array.config
    site = format_command(" --site {}", config.site or config.serial) if config.remote_copy is not None else ""
    for record in context.array.snapshots.table.list_exported():
        if (export := record.export) is not None:
            name = f"{record.scope} {record.name}"
            access = "writable" if export.is_writable else "read-only"
            yield Credential(
                CredentialKind.EXPORT,
                name,
                f"{access}, to {export.host}",
                revoke=format_command("pairvol snapshot unexport {} {}", record.scope, record.name) + site,
            )


def _is_generated(context: Context, source: SecretSource, name: str) -> bool:
    """Return True if ``source`` is the file ``name`` that ``pairvol init`` or ``join`` has written."""
    return (
        context.array.config.state_dir is not None
        and source.file is not None
        and Path(source.file).absolute() == _secret_path(context, name)
    )


def _secret_path(context: Context, name: str) -> Path:
    return context.reloader.files.state_dir.absolute() / SECRETS_DIRECTORY / name


@handles(CREDENTIAL_ROTATE)
async def rotate(context: Context, request: Request) -> CredentialRotateResult:
    """Replace the password of this site's web UI."""
    if not any(credential.kind is CredentialKind.WEB and credential.rotate for credential in _list_accounts(context)):
        raise UserError(
            f"{context.site} has no web secret that pairvol has generated",
            fix="to change a secret of a hand-written file, edit its file and run pairvol config reload",
        )
    async with context.this_site():
        await context.present(Plan((f"replace the password of the web UI at {context.site}",)))
        await asyncio.to_thread(SiteDirectory(context.reloader.files.state_dir).replace_web_password)
        await context.reloader.reapply()
    return CredentialRotateResult(context.site, str(_secret_path(context, WEB_PASSWORD)))


@handles(CREDENTIAL_REVOKE)
async def revoke(context: Context, request: CredentialRevokeRequest) -> CredentialRevokeResult:
    """Invalidate a token that this array has issued."""
    async with context.this_site():
        if request.name not in (token.name for token in await _list_tokens(context)):
            raise UserError(
                f"{context.site} has no valid token {quote(request.name)}",
                fix="pairvol site list --credentials shows the command that revokes each credential",
                code=ErrorCode.NOT_FOUND,
            )

        await context.present(Plan((f"revoke the token {request.name}",)))
        directory = SiteDirectory(context.reloader.files.state_dir)
        record = await asyncio.to_thread(directory.load_joins)
        issued = [token for token in record.issued if token.name != request.name]
        await asyncio.to_thread(directory.save_joins, replace(record, issued=issued))
    return CredentialRevokeResult(request.name, context.site)
