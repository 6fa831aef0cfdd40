"""``pairvol serve``, except that the first contact pauses while the state directory has a file ``pause``."""

import logging
import runpy
import sys
from pathlib import Path

from target.array.peering.peer import Peer
from target.testing.harness.waiting import wait_until

DELAYED = "the first contact is delayed"


def _run() -> None:
    marker = Path(sys.argv[sys.argv.index("--state-dir") + 1], "pause")
    set_identity = Peer.set_identity

    async def set_identity_slowly(self: Peer, identity: str) -> None:
        await set_identity(self, identity)
        logging.getLogger("pairvol.link").warning(DELAYED)
        await wait_until(lambda: not marker.exists(), within=300, interval=0.2, what="the end of the pause")

    Peer.set_identity = set_identity_slowly  # type: ignore[method-assign]  # the pause must be inside the array
    runpy.run_module("target", run_name="__main__")


if __name__ == "__main__":
    _run()
