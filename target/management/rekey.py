"""The command ``link rekey``: new certificates and a new shared key for the replication link. [IO]

Each step runs at both arrays before the next begins, and is one atomic change of the link's drop-in. The arrays
therefore accept each other after a crash at any point, and a new attempt can start from any of these states.

1. *trust*: generate new credentials, and accept the peer's new ones besides those that it uses.
2. *switch*: use the new credentials.
3. *finish*, after a successful probe: accept only the peer's new credentials, and delete the old files.

No secret crosses the link. Private keys stay at their site, and the shared key is derived by X25519 (RFC 7748).
"""

import asyncio
import hmac
import re
import secrets
import ssl
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.options.secret import Secret
from storage_model.protocol.management import JsonObject
from target.management.context import Arguments, Command, Context
from target.management.link import change_link, probe_link, remove_unused_secrets, require_link
from target.replication.link.certificates import SiteCertificate, generate_certificate, is_self_signed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

_TAG = "[0-9a-f]{8}"
"""The random part of the names of the files that one attempt writes."""
_GENERATED_FILES = re.compile(rf"link-{_TAG}[.-].*")
_SETUP_FILES = re.compile(r"link\.(crt|key)|link-peer\.crt")


@dataclass(frozen=True, slots=True)
class _Offer:
    """One array's new credentials. ``message`` is the public part, which is sent to the peer."""

    message: JsonObject
    certificate: SiteCertificate | None
    exchange_key: "X25519PrivateKey | None" = field(repr=False)


async def rekey(context: Context, arguments: Arguments) -> JsonObject:
    """Replace the link's certificates and its shared key or, with ``key_only``, only the latter."""
    async with context.both_sites() as peer:
        options = {"tag": secrets.token_hex(4), "key_only": arguments.take("key_only", bool, False)}
        offer = await _make_offer(context, Arguments("link rekey", options))
        context.progress("exchanging new credentials")
        reply = await peer.call("link.trust", **options, offer=offer.message)
        await _trust(context, _take_tag(Arguments("link rekey", options)), offer, Arguments("link.trust", reply))
        parts = {"tag": options["tag"], "tls": offer.certificate is not None, "key": offer.exchange_key is not None}
        context.progress("switching to the new credentials")
        await peer.call("link.switch", **parts)
        await switch(context, Arguments("link.switch", parts))
        if error := (await probe_link(context, peer))["error"]:
            raise UserError(
                f"a test connection failed: {error}; the old credentials are still accepted. Fix the cause, and repeat"
                " pairctl link rekey"
            )
        context.progress("revoking the old credentials")
        await peer.call("link.finish", **parts)
        await finish(context, Arguments("link.finish", parts))
        await probe_link(context, peer)
    config = context.array.config
    return {"sites": [config.site_name, config.peer_site_name], "certificates": parts["tls"], "key": parts["key"]}


async def trust(context: Context, arguments: Arguments) -> JsonObject:
    """Do step 1 with the peer's ``offer``, and return this array's."""
    tag, received = _take_tag(arguments), Arguments("link.trust", arguments.take("offer", dict, required=True))
    offer = await _make_offer(context, arguments)
    await _trust(context, tag, offer, received)
    return offer.message


def _take_tag(arguments: Arguments) -> str:
    tag: str = arguments.take("tag", str, required=True)
    if not re.fullmatch(_TAG, tag):
        raise UserError(f"{arguments.key_location('tag')} is malformed")
    return tag


async def _make_offer(context: Context, arguments: Arguments) -> _Offer:
    peer, config = require_link(context)
    link, is_key_only = peer.link, arguments.take("key_only", bool, False)
    tls = None if is_key_only else link.tls
    if tls is None and link.key is None:
        missing = "no shared key" if is_key_only else "neither a shared key nor certificates"
        raise UserError(f"the link has {missing} to replace; add them to [remote_copy], and run pairctl reload")
    if tls is not None and not await asyncio.to_thread(is_self_signed, tls.certificate):
        alternative = "" if link.key is None else ". To replace only the shared key, run pairctl link rekey --key-only"
        raise UserError(
            "the link's certificate is from your own CA; at each site, replace the files remote_copy.certificate_file"
            f" and remote_copy.private_key_file, and run pairctl reload{alternative}"
        )
    if not link.is_authenticated:
        raise UserError("the established connection predates the link's credentials; run pairctl link reconnect first")
    if config.second_key and "second_key_file" not in (context.drop_ins.read("link") or {}).get("remote_copy", {}):
        raise UserError(f"{config.second_key.key_label} would remain valid; remove it, and run pairctl reload")
    return await asyncio.to_thread(_generate, context.array.config.serial, tls.certificate if tls else b"", link.key)


def _generate(serial: str, certificate_in_use: bytes, key_in_use: Secret | None) -> _Offer:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    message: JsonObject = {}
    certificate = exchange_key = None
    if certificate_in_use:
        certificate = generate_certificate(serial)
        message |= {"certificate": certificate.certificate, "in_use": ssl.DER_cert_to_PEM_cert(certificate_in_use)}
    if key_in_use is not None:
        exchange_key = X25519PrivateKey.generate()
        message |= {"public_key": exchange_key.public_key().public_bytes_raw().hex(), "key_id": _key_id(key_in_use)}
    return _Offer(message, certificate, exchange_key)


def _key_id(key: Secret) -> str:
    return hmac.digest(key.value, b"pairvol link key ID", "sha256")[:8].hex()


def _derive_key(own: "X25519PrivateKey", peer_public_key: str) -> bytes:
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

    try:
        shared = own.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(peer_public_key)))
    except ValueError:
        raise UserError("the peer has sent a malformed public key") from None
    return hmac.digest(b"pairvol link rekey", shared, "sha256").hex().encode()


async def _trust(context: Context, tag: str, offer: _Offer, received: Arguments) -> None:
    link, write, keys = require_link(context)[0].link, context.drop_ins.write_secret, dict[str, str | None]()
    certificate, public_key = received.take("certificate", str), received.take("public_key", str)
    if (certificate is None) != (offer.certificate is None) or (public_key is None) != (offer.exchange_key is None):
        raise UserError("only one array has a shared key or certificates; give both the same [remote_copy] settings")
    if offer.certificate is not None:
        await write(f"link-{tag}.crt", offer.certificate.certificate.encode())
        await write(f"link-{tag}.key", offer.certificate.private_key.encode())
        await write(f"link-{tag}-peer.crt", certificate.encode())
        both = certificate + received.take("in_use", str, required=True)
        keys["ca_file"] = await write(f"link-{tag}-peer-both.crt", both.encode())
    if offer.exchange_key is not None and link.key is not None:
        new_key = await write(f"link-{tag}.secret", _derive_key(offer.exchange_key, public_key))
        if not link.is_dialer:  # after an interrupted attempt, the peer may use either of this array's keys
            is_second = link.second_key is not None and _key_id(link.second_key) == received.take("key_id", str)
            in_use = link.second_key if is_second and link.second_key else link.key
            keys |= {
                "key_file": new_key,
                "second_key_file": await write(f"link-{tag}-old.secret", in_use.value + b"\n"),
            }
    await change_link(context, **keys)


async def switch(context: Context, arguments: Arguments) -> JsonObject:
    """Do step 2 for the certificates if ``tls`` is set, and for the shared key if ``key`` is."""
    prefix, keys = f"secrets/link-{_take_tag(arguments)}", dict[str, str | None]()
    if arguments.take("tls", bool, False):
        keys |= {"certificate_file": f"{prefix}.crt", "private_key_file": f"{prefix}.key"}
    if arguments.take("key", bool, False):
        keys["key_file"] = f"{prefix}.secret"
    await change_link(context, **keys)
    return {}


async def finish(context: Context, arguments: Arguments) -> JsonObject:
    """Do step 3. The arguments are those of :func:`switch`."""
    keys: dict[str, str | None] = {"second_key_file": None}
    tag = _take_tag(arguments)
    if arguments.take("tls", bool, False):
        keys["ca_file"] = f"secrets/link-{tag}-peer.crt"
    await change_link(context, **keys)
    await remove_unused_secrets(context, _GENERATED_FILES)
    if context.drop_ins.read("site") is not None:
        await remove_unused_secrets(context, _SETUP_FILES)
    return {}


STEPS = {"link.trust": Command(trust), "link.switch": Command(switch), "link.finish": Command(finish)}
