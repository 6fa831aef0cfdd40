"""The declarations of ``snapshot export`` and ``snapshot unexport``."""

from storage_model.formats import Message
from target.api.command import CommandSpec
from target.api.commands.snapshot import SnapshotRequest


class ExportRequest(SnapshotRequest, frozen=True, kw_only=True):
    """A snapshot, and the host that is to see it.

    ``writable`` is by default True, unless the host's access rule is read-only. ``quota`` is a size, such as ``5G``.
    """

    host: str
    writable: bool | None = None
    quota: str | None = None


class ExportedLun(Message, frozen=True):
    """The export of one volume, with a URL for each portal. ``quota_bytes`` is 0 if it is read-only."""

    volume: str
    lun: int
    wwid: str
    quota_bytes: int
    urls: tuple[str, ...]


class UnexportResult(Message, frozen=True):
    """A snapshot, and the LUNs that it had. ``luns`` is empty if it was not exported."""

    site: str
    name: str
    snapshot: str
    luns: tuple[ExportedLun, ...]


class ExportResult(UnexportResult, frozen=True):
    """An exported snapshot. ``warning`` says what the host must not do, or must do before it rescans."""

    host: str
    writable: bool
    warning: str | None


SNAPSHOT_EXPORT = CommandSpec("snapshot export", ExportRequest, ExportResult)
SNAPSHOT_UNEXPORT = CommandSpec("snapshot unexport", SnapshotRequest, UnexportResult)
