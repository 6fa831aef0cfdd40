"""Load from an independent initiator: ``qemu-img bench``, if installed, writes to the last quarter of a volume."""

import asyncio
import shutil
from contextlib import suppress

from target.testing.harness.processes import die_with_parent
from tests.chaos.pairs.stage import Host
from tests.chaos.pairs.volumes import PairedVolume

_REQUEST_BYTES = 4096


def installed() -> str | None:
    """Return the path of qemu-img, or None if it is not installed."""
    return shutil.which("qemu-img")


async def run(program: str, host: Host, volume: PairedVolume) -> bool:
    """Write the volume's last quarter through the host's shim; return True on success. Cancelling kills qemu-img."""
    begin = volume.size_bytes * 3 // 4
    count = (volume.size_bytes - begin) // _REQUEST_BYTES
    account = host.account
    disk = (
        f"driver=iscsi,transport=tcp,portal=127.0.0.1:{host.client.port},target={host.client.target},lun={volume.lun},"
        f"initiator-name={account.iqn},user={account.chap.user},password={account.chap.secret.value.decode()}"
    )
    options = ["-w", "-c", str(count), "-d", "4", "-s", str(_REQUEST_BYTES), "-o", str(begin), "--image-opts", disk]

    process = await asyncio.create_subprocess_exec(
        program,
        "bench",
        *options,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.DEVNULL,
        preexec_fn=die_with_parent,
        start_new_session=True,
    )
    try:
        return await process.wait() == 0
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
