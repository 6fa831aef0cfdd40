"""The joining site's end of a join, shared by ``pairvol join`` and by an array whose join is pending. [IO]"""

import asyncio
import os
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from storage_model.errors import UserError
from target.management.setup.bundle import Bundle
from target.management.setup.documents import PEER_CERTIFICATE, link_document, peer_serial_of
from target.management.setup.exchange import IssuerUnavailable, send_request
from target.management.setup.site_directory import SetupRecord, SiteDirectory, digest
from target.management.setup.token import JoinToken, renewal_hint
from target.replication.link.certificates import SiteCertificate
from target.volumes.block_device import is_block_device


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The request of the site ``site``, whose link is at ``listen`` and presents ``certificate``."""

    secret: str
    retry_secret: str
    """Derived from the site's private key. It lets only this site repeat the request after a crash."""
    site: str
    listen: str
    certificate: str
    volumes: dict[str, int]
    """The size in bytes of each backing store that the site has chosen, by volume name; 0 for a new file."""
    devices: list[str]
    """The volumes whose chosen store is a block device, which may be larger than the volume."""
    has_joined: bool
    """True if the site has completed a join before, and so may hold pair records."""


async def redeem(token: JoinToken, site: str, own: SiteCertificate, record: SetupRecord) -> tuple[Bundle, bytes]:
    """Join the issuer of ``token``, and return this site's configuration and the issuer's certificate. Can be repeated.

    Store that certificate last. Until then the site trusts only itself, so it cannot connect with half of its volumes.
    Raises UserError if the issuer refuses, or IssuerUnavailable.
    """
    retry_secret = digest(own.private_key.encode())
    sizes = {name: await asyncio.to_thread(_measure, path) for name, path in record.files.items()}
    devices = [name for name, path in record.files.items() if is_block_device(Path(path))]
    request = JoinRequest(
        token.secret.hex(), retry_secret, site, record.listen, own.certificate, sizes, devices, bool(record.joined_with)
    )
    try:
        reply = await send_request(token, asdict(request))
    except IssuerUnavailable:
        if time.time() < token.expires_at:
            raise
        lost = site if token.is_replacement else ""
        raise UserError(f"the join token has expired; {renewal_hint(token.issuer, lost)}") from None
    Bundle(reply["drop_ins"], reply["secrets"]).check_received(token.issuer)
    link = link_document(record.listen, str(token.address), token.issuer, peer_serial_of(token.serial))
    link["remote_copy"] |= reply["drop_ins"].pop("link", {}).get("remote_copy", {})
    bundle = Bundle({"link": link, **reply["drop_ins"]}, reply["secrets"])
    bundle.add_secret(PEER_CERTIFICATE, own.certificate.encode())
    for name, path in record.files.items():
        (volume,) = bundle.drop_ins[f"volume-{name}"]["volumes"]
        volume["file"] = path
    return bundle, reply["certificate"].encode()


def _measure(path: str) -> int:
    """Return the size of a file or block device in bytes, or 0 if it does not exist. Raises UserError."""
    try:
        with open(path, "rb", buffering=0) as store:
            return store.seek(0, os.SEEK_END)
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise UserError(f"--file {path}: {error.strerror}") from None


def record_joined(directory: SiteDirectory, token: JoinToken) -> SetupRecord:
    """Record that the join is complete, and discard the token. Return the new record. Blocks; raises UserError."""
    record = SetupRecord(joined_with=digest(token.secret))
    directory.save_record(record)
    return record
