"""Queries for the tests of credentials and of outdated sites."""

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from target.api.protocol import JsonObject
from tests.support.cdbs import read_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite


async def list_credentials(site: ManagedSite, kind: str) -> list[JsonObject]:
    """Return the entries of ``site list --credentials`` that have this ``kind``."""
    return [
        credential
        for credential in (await site.manage("site list --credentials"))["grants"]
        if credential["kind"] == kind
    ]


async def can_read(site: ManagedSite) -> bool:
    """Return True if a new session can read LUN 0."""
    session = await site.admin_session()
    try:
        return (await execute_with_ua_retry(session, 0, read_cdb(0), b"", 512, TIMEOUT_SECONDS)).status == 0
    finally:
        session.close()
