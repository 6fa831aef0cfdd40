"""The pair marker: an extended attribute which shows that a volume file is a replica. [IO]

The state directory can be lost while the file survives. The file may then hold old data under the pair's WWID, and only
the marker shows that. It is best effort, because not every file system has extended attributes.
"""

import os
from contextlib import suppress
from pathlib import Path
from threading import Lock, Thread

PAIR_XATTR = "user.pairvol.paired"


class PairMarker:
    """The marker of one file. ``is_set`` is its state when the object is created, and then the last requested state."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = Lock()
        self.is_set = False
        with suppress(OSError):
            self.is_set = bool(os.getxattr(path, PAIR_XATTR))

    def update(self, is_set: bool) -> None:
        """Set or remove the marker in the background, because the disk may be stalled."""
        if is_set != self.is_set:
            self.is_set = is_set
            Thread(target=self._write, name="pair-marker", daemon=True).start()

    def _write(self) -> None:
        with self._lock, suppress(OSError):
            if self.is_set:
                os.setxattr(self._path, PAIR_XATTR, b"1")
            else:
                os.removexattr(self._path, PAIR_XATTR)
