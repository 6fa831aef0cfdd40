"""The commands ``token add``, ``token remove`` and ``site set --api``. [IO]

The catalog has only the digest of a token. Both sites therefore accept it, and neither can reveal it.
"""

import asyncio
import secrets
import ssl
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.address import Address, is_wildcard_address, parse_address, split_address
from storage_model.options.token import API_TOKEN_PREFIX, redact_tokens
from storage_model.quoting import quote
from target.api.commands.api_access import (
    API_SET,
    TOKEN_ADD,
    TOKEN_REMOVE,
    ApiSetRequest,
    ApiSetResult,
    ApiSite,
    TokenAddRequest,
    TokenAddResult,
    TokenRemoveRequest,
    TokenRemoveResult,
)
from target.api.plan import Plan
from target.api.protocol import DEFAULT_API_PORT
from target.array.portals import list_portals
from target.catalog.catalog import ApiToken
from target.configuration.api_listener import ApiListener
from target.configuration.rules import check_change
from target.configuration.volumes import check_name
from target.management.commands.catalog_change import CatalogChange, Unfinished, changing_catalog
from target.management.commands.configuration import check_is_this_site
from target.management.commands.listener_probe import probe_listener
from target.management.execution.context import Context, PeerUnavailable, handles, step
from target.management.setup.greeting import format_fingerprint
from target.network.certificates import format_pinned_key, generate_service_certificate

_TOKEN_BYTES = 20


@handles(TOKEN_ADD)
async def add_token(context: Context, request: TokenAddRequest) -> TokenAddResult:
    """Create a token for the API of both sites, unless it exists. Its secret is returned only once."""
    name = _check_token_name(request.name)
    async with changing_catalog(context, needs_peer=False) as change:
        old = change.catalog.tokens.get(name)
        was_read_only = old is not None and old.is_read_only
        is_read_only = request.read_only or was_read_only
        inventory = context.array.remote.inventory
        # Check the catalog's rules with a placeholder, because the secret is generated only after the plan.
        check_change(change.catalog, inventory, change.catalog.with_token(name, ApiToken("")), inventory)
        keeps_token = old is not None and not request.new_secret
        if keeps_token and is_read_only != was_read_only:
            raise UserError(f"token {name} is an administrator's", fix="to replace it, add --new-secret")

        sites = await _list_listeners(change)
        if keeps_token:
            await context.present(Plan())
            return TokenAddResult(name, is_read_only, None, sites, change.absent_site)

        action = f"{'add' if old is None else 'replace'} the {'read-only' if is_read_only else 'administrator'} token"
        await context.present(Plan((f"{action} {name}",)))
        secret = API_TOKEN_PREFIX + secrets.token_hex(_TOKEN_BYTES)
        try:
            await change.commit_token(name, ApiToken(ApiToken.hash_secret(secret), is_read_only))
        except Unfinished as error:
            # Only warn, because the token is stored, and repeating the command would not return its secret.
            context.note(f"warning: {error}")
    return TokenAddResult(name, is_read_only, secret, sites, change.absent_site)


@handles(TOKEN_REMOVE)
async def remove_token(context: Context, request: TokenRemoveRequest) -> TokenRemoveResult:
    """Revoke a token at both sites, if it exists. Its commands continue only if they have begun their change."""
    name = _check_token_name(request.name)
    async with changing_catalog(context, needs_peer=False) as change:
        has_existed = name in change.catalog.tokens
        await context.present(Plan((f"revoke the token {name}",) if has_existed else ()))
        if has_existed:
            await change.commit_token(name, None)
    return TokenRemoveResult(name, has_existed, tuple(sorted(change.catalog.tokens)), change.absent_site)


def _check_token_name(text: str) -> str:
    """Return ``text`` if it is a valid name. Raises UserError, which does not repeat a secret."""
    if redact_tokens(text) != text:
        fix = "give a name such as alice; pairvol site list --credentials lists the names"
        raise UserError("NAME is the secret of a token, not its name", fix=fix)
    return check_name(text, "NAME")


async def _list_listeners(change: CatalogChange) -> tuple[ApiSite, ...]:
    found = []
    for site in change.sites:
        with suppress(PeerUnavailable):
            found.append(await site.run(describe_listener, Request()))
    return tuple(each for each in found if each is not None)


@step("api.describe", is_read_only=True)
async def describe_listener(context: Context, request: Request) -> ApiSite | None:
    if (api := context.record.api) is None:
        return None
    pem = api.key_pair.certificate
    certificate = ssl.PEM_cert_to_DER_cert(pem)
    pinned_key = await asyncio.to_thread(format_pinned_key, certificate)
    return ApiSite(context.site, f"https://{api.address}", format_fingerprint(certificate), pinned_key, pem)


@handles(API_SET)
async def set_listener(context: Context, request: ApiSetRequest) -> ApiSetResult:
    """Serve this site's API over TLS at an address, or stop that. Another IP address gets a new certificate."""
    check_is_this_site(context, request.site)
    async with context.this_site():
        old = context.record.api
        new = None if request.address is None else await _plan_listener(context, request.address)
        action = "stop the API's TLS listener" if new is None else f"serve the API at https://{new.address}"
        await context.present(Plan(() if new == old else (action,)))
        await context.change_record(lambda record: replace(record, api=new))
        return ApiSetResult(context.site, await context.run(describe_listener, Request()))


async def _plan_listener(context: Context, text: str) -> ApiListener:
    """Return the settings for the address ``text``. Raises UserError if this machine cannot listen there."""
    old = context.record.api
    setup = context.record.setup
    address = parse_address(text, "--api", DEFAULT_API_PORT)
    if not address.port:
        fix = f"omit the port to use {DEFAULT_API_PORT}"
        raise UserError(f"--api {address}: clients cannot connect to port 0", fix=fix)

    listen = address if setup is None else setup.localize(address)
    if is_wildcard_address(address.host):
        # Clients and the certificate need a specific address, so use that of the first portal.
        listen = address
        address = Address(split_address(list_portals(context.array)[0].address).host, address.port)

    await probe_listener("--api", listen, () if old is None else (old.listen,))
    if old is not None and old.address.host == address.host:
        return ApiListener(address, listen, old.key_pair)
    try:
        return ApiListener(address, listen, await asyncio.to_thread(generate_service_certificate, "API", address.host))
    except ValueError:
        raise UserError(f"--api {quote(text)}: a certificate cannot have that name", fix="give an IP address") from None
