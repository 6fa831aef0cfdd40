"""The two sites below a test cluster. [IO]"""

from collections.abc import Mapping
from pathlib import Path

from target.api.commands.volumes import VolumeAddRequest
from target.catalog.settings import Mode
from target.testing.linux.cluster_files import GROUP
from target.testing.site import Site
from target.testing.sites import ActiveActivePair, ArrayPair


class QuorumSites(ArrayPair):
    """Sites with a witness, and a group with a quorum disk and the ``volumes``, which are sizes by name.

    They start without hosts.
    """

    def __init__(self, directory: Path, volumes: Mapping[str, str]) -> None:
        self._volumes = volumes
        super().__init__(directory, witness=True)

    def _add_volumes(self, size: str | None) -> None:
        self._add_volume(VolumeAddRequest("quorum", "16M", Mode.ACTIVE_PASSIVE, quorum=True, group=GROUP))
        for name, volume_size in self._volumes.items():
            self._add_volume(VolumeAddRequest(name, volume_size, Mode.ACTIVE_PASSIVE, group=GROUP))
        self.wait_until_armed()
        self.wait_until_protected()

    def _add_hosts(self, site: Site) -> None:
        site.start_shared_shim(None)


class ActiveActiveSites(ActiveActivePair):
    """Sites with a witness, and a group with the active/active ``volumes``, which are sizes by name."""

    def __init__(self, directory: Path, volumes: Mapping[str, str]) -> None:
        self._volumes = volumes
        super().__init__(directory)

    def _add_volumes(self, size: str | None) -> None:
        for name, volume_size in self._volumes.items():
            self._add_volume(VolumeAddRequest(name, volume_size, Mode.ACTIVE_ACTIVE, group=GROUP))
        self.wait_until_protected()
