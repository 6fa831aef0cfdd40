"""Access to the TLS API of a site."""

from storage_model.options.address import split_address
from target.api.client import ApiClient
from target.api.protocol import JsonObject
from target.testing.harness.processes import free_port
from tests.support.managed_sites import ManagedSite
from tests.support.management import TIMEOUT_SECONDS


async def enable_api(site: ManagedSite) -> JsonObject:
    """Start the site's TLS listener on a free port, and return its description."""
    return (await site.manage("site set --api", address=f"127.0.0.1:{free_port()}"))["listener"]


def connect_api(listener: JsonObject, token: str) -> ApiClient:
    address = split_address(listener["url"].removeprefix("https://"))
    return ApiClient.over_tls(address, bytes.fromhex(listener["fingerprint"]), token, TIMEOUT_SECONDS)
