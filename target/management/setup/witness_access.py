"""A site's first contact with a witness: from a token to the settings of ``[witness]``, and a test of those. [IO]

A token has only the fingerprint of the witness's certificate, so that it stays short. The certificate is fetched once,
and is from then on the only CA that the arrays trust for the witness. The secret is sent only to its owner.
"""

import asyncio
import secrets
import ssl
from collections.abc import Sequence

from storage_model.errors import UserError
from storage_model.options.secret import Secret
from storage_model.options.token import WitnessToken
from target.api.prompt import read_token
from target.catalog.witness import WitnessSettings
from target.configuration.credentials import load_witness_credentials
from target.configuration.witness import WitnessConfig
from target.network.dialer import WrongServer, dial
from target.network.tls import create_context
from target.replication.witness.etcd import Etcd
from target.replication.witness.member import Credentials
from target.replication.witness.server import USER
from target.replication.witness.store import StoreUnreachable, WitnessEndpoint

_TEST_KEY = "pairvol/test/init"
_FIX_FOR_OTHER_SERVER = "run pairvol witness token at the witness, and use the token that it prints"


def find_token(words: Sequence[str], etcd_options: Sequence[str]) -> WitnessToken | None:
    """Return the token in ``words``, or None if they are URLs. The word ``-`` stands for standard input.

    ``etcd_options`` are the given options that only etcd needs. Raises UserError.
    """
    others = [word for word in words if "://" not in word]
    if not others:
        return None

    token = WitnessToken.decode(read_token(others[0]))
    if len(words) > 1:
        raise UserError("a witness token cannot be combined with another witness", fix="give one token, or etcd's URLs")
    if etcd_options:
        raise UserError(f"{etcd_options[0]} is for etcd", fix="omit it, because the token contains the credentials")
    return token


def resolve_token(token: WitnessToken) -> WitnessSettings:
    """Fetch the certificate of the token's witness, and return the settings for it. Blocks; raises UserError."""
    try:
        certificate = asyncio.run(_fetch_certificate(token))
    except (OSError, UnicodeError) as error:
        raise _explain(token, error) from None
    except WrongServer:
        raise UserError(
            f"the server at {token.address} does not have the token's certificate: the token was rotated, the witness"
            " has a new state directory, or another server has its address",
            fix=_FIX_FOR_OTHER_SERVER,
        ) from None
    return WitnessSettings((token.url,), user=USER, ca=ssl.DER_cert_to_PEM_cert(certificate), password=token.password)


async def _fetch_certificate(token: WitnessToken) -> bytes:
    dialed = await dial(token.address, token.fingerprint)
    dialed.writer.transport.abort()
    return dialed.certificate


def _explain(token: WitnessToken, error: Exception) -> UserError:
    """Return the problem and the fix for a failed connection to the witness of ``token``."""
    path = f"check the route to it, and that firewalls allow TCP port {token.address.port}"
    match error:
        case ConnectionRefusedError():
            reason = "connection refused"
            fix = f"start pairvol witness serve there; if it is running, {path}"
        case TimeoutError():
            reason = "no response"
            fix = path
        case ssl.SSLError() | ConnectionResetError():
            reason = "the server there does not accept TLS"
            fix = _FIX_FOR_OTHER_SERVER
        case _:
            reason = getattr(error, "strerror", None) or str(error)
            fix = path
    return UserError(f"cannot reach the witness at {token.address}: {reason}", fix=fix)


def check_built_in_witness(token: WitnessToken, settings: WitnessSettings) -> None:
    """Log in with the result of :func:`resolve_token`, and write a test key. Blocks; raises UserError."""
    tls = create_context(is_server=False, trusted=settings.ca)
    credentials = Credentials(tls, USER, Secret(token.password.encode()))
    fix = "see the log of pairvol witness serve, and compare the token with that of pairvol witness token"
    asyncio.run(_check([WitnessEndpoint(*token.address, tls=True)], credentials, fix))


def check_etcd(config: WitnessConfig) -> None:
    """Log in at etcd, and write a test key. Blocks; raises UserError."""
    tls, password = load_witness_credentials(config)
    fix = "start etcd or correct --witness, or omit it and run pairvol witness set later, which takes credentials"
    asyncio.run(_check(config.endpoints, Credentials(tls, config.user, password), fix))


async def _check(endpoints: Sequence[WitnessEndpoint], credentials: Credentials, fix: str) -> None:
    async with Etcd(endpoints, credentials) as client:
        try:
            await client.compare_and_swap(_TEST_KEY, await client.read(_TEST_KEY), secrets.token_hex(8))
        except StoreUnreachable as error:
            raise UserError(f"the witness cannot be used: {error}", fix=fix) from None
