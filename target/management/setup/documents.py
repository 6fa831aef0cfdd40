"""The drop-ins that ``pairvol init`` and ``pairvol join`` write.

The first site has an even serial number and the second site the next one. The serial number also determines the portal
group tag, so a token tells a joining site its whole identity.
"""

from storage_model.options.address import Address, is_loopback
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from target.configuration.drop_ins import Document
from target.configuration.portals import DEFAULT_GROUP_TAG

# File names in the directory of secrets.
CERTIFICATE = "link.crt"
PRIVATE_KEY = "link.key"
PEER_CERTIFICATE = "link-peer.crt"
ADMIN_SECRET = "admin.chap"  # noqa: S105 - a file name
WEB_PASSWORD = "http.token"  # noqa: S105 - a file name


def peer_serial_of(serial: str) -> str:
    """Return the serial number of the other site."""
    return str(int(serial) ^ 1)


def site_document(site: str, serial: str, portal: Address, http: Address | None) -> Document:
    """Return ``site.toml``. The sites get different portal group tags, because ALUA identifies them by their tags."""
    name = site.lower().replace("_", "-")
    array = {"site": site, "serial": serial, "iqn": f"iqn.2026-11.org.pairvol:{name}-{serial}"}
    document: Document = {"array": array | {"portals": [str(portal)]}}
    if int(serial) % 2:
        groups = [{"tag": DEFAULT_GROUP_TAG + 1, "portals": [str(portal)]}]
        document = {"array": array | {"portals": []}, "portal_groups": groups}
    if http is not None:
        password = {} if is_loopback(http.host) else {"token_file": f"secrets/{WEB_PASSWORD}"}
        document["http"] = {"listen": str(http), **password}
    return document


def portal_of(site: Document) -> str:
    """Return the iSCSI address in ``site.toml``."""
    return str((site["array"]["portals"] or site["portal_groups"][0]["portals"])[0])


def link_document(listen: str, peer: str, peer_site: str, peer_serial: str) -> Document:
    """Return ``link.toml``."""
    files = {"certificate_file": CERTIFICATE, "private_key_file": PRIVATE_KEY, "ca_file": PEER_CERTIFICATE}
    link = {"listen": listen, "peer": peer, "peer_site": peer_site, "peer_serial": peer_serial, "wait_for_peer": True}
    return {"remote_copy": link | {key: f"secrets/{name}" for key, name in files.items()}}


def admin_document() -> Document:
    """Return ``admin.toml``. Because this rule exists, an initiator that matches no rule cannot log in."""
    account = {"chap_user": "admin", "chap_secret_file": f"secrets/{ADMIN_SECRET}"}
    return {"access": [{"initiator": PAIRCTL_INITIATOR_NAME, "admin": True, **account}]}
