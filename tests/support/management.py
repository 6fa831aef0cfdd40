"""Helpers that run management commands on an array's admin socket."""

import secrets
from pathlib import Path
from typing import Any

from initiator_shim.initiator.transport import IscsiSession
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from target.api.client import ApiClient
from target.api.protocol import JsonObject
from target.testing.harness.processes import ProcessResult
from tests.support.managed_sites import run_module

TIMEOUT_SECONDS = 60.0


async def connect_admin(state_dir: Path) -> IscsiSession:
    """Log in on the Unix socket of the array that runs on ``state_dir``."""
    isid = b"\x80" + secrets.token_bytes(5)
    return await IscsiSession.connect(
        str(state_dir / ISCSI_SOCKET), 0, None, ADMIN_INITIATOR_NAME, isid, TIMEOUT_SECONDS
    )


async def manage(state_dir: Path, command: str, /, **arguments: Any) -> JsonObject:
    """Run a command without starting a ``pairvol`` process. Raises UserError."""
    return await ApiClient.on_admin_socket(state_dir, TIMEOUT_SECONDS).run(command, arguments)


async def reattach(state_dir: Path, host: str) -> None:
    """Confirm that ``host`` has detached each disk whose WWID has changed. Raises UserError."""
    await manage(state_dir, "host reattach", name=host, force=True)


async def local_cli(state_dir: Path, *arguments: str) -> ProcessResult:
    """Run the ``pairvol`` program against the array that runs on ``state_dir``."""
    return await run_module("target", "-a", str(state_dir), *arguments)
