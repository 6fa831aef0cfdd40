"""The part of a vault that one source may use: its own backups, within its quota. [C]

The vault stores the backup ``NAME`` of a source as ``NAME@SOURCE``, and the source never sees that suffix. Its requests
therefore cannot name the backup of another one.
"""

from dataclasses import replace
from typing import Any

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.sizes import format_bytes
from storage_model.shell import format_command
from target.api.command import CommandSpec
from target.backup.model.protocol import BeginRequest, Inventory, RecoveryPoint, WriteRequest
from target.backup.model.requests import FIRST_SOURCE
from target.backup.vault.archive import MAX_STORED_VOLUMES
from target.backup.vault.vault import MAX_BACKUPS, Vault


class SourceAccess:
    """The ``VaultAccess`` of ``source``. ``quota_bytes`` is 0 for no limit. Unless it ``is_alone``, it leaves room."""

    def __init__(self, vault: Vault, source: str) -> None:
        self._vault = vault
        self._source = source
        self._suffix = "" if source == FIRST_SOURCE else f"@{source}"
        self.quota_bytes = 0
        self.is_alone = True
        self._measured_bytes = 0
        self._written_bytes = 0  # since that measurement

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        """Execute a request with the source's suffix on its name, and hide all other sources. Raises UserError."""
        named: Any = request  # each request to a vault has a name
        if named.name is not None:
            if "@" in named.name:
                raise UserError("only its administrator names a source with @", fix="give the name of the group")
            named = replace(named, name=named.name + self._suffix)

        if isinstance(named, BeginRequest):
            await self._admit_transfer(named)
        elif isinstance(named, WriteRequest):
            self._admit_data(named.needed_bytes)

        result: Any = await self._vault.call(spec, named)
        if isinstance(result, Inventory):
            points = tuple(self._rename(each) for each in result.points if self._owns(each.name))
            result = replace(result, points=points, suffix=self._suffix)
        elif isinstance(result, RecoveryPoint):
            result = self._rename(result)
        typed: ResultT = result
        return typed

    def _owns(self, name: str) -> bool:
        return name == name.partition("@")[0] + self._suffix

    def _rename(self, point: RecoveryPoint) -> RecoveryPoint:
        return replace(point, name=point.name.removesuffix(self._suffix)) if self._suffix else point

    async def measure(self) -> int:
        """Return the bytes that its backups occupy. Raises VolumeError."""
        return await self._vault.measure(filter(self._owns, self._vault.count_stored_volumes()))

    async def _admit_transfer(self, request: BeginRequest) -> None:
        if not self.is_alone:
            self._check_share(request)
        if self.quota_bytes:
            earlier_bytes = self._written_bytes
            self._measured_bytes = await self.measure()
            self._written_bytes = max(0, self._written_bytes - earlier_bytes)
            self._admit_data(0)

    def _check_share(self, request: BeginRequest) -> None:
        """Raise UserError if the source would take over half of what the others have left of a limit of the vault."""
        counts = self._vault.count_stored_volumes()
        counts[request.name] = counts.get(request.name, 0) + len(request.volumes)
        own = [count for name, count in counts.items() if self._owns(name)]
        for label, needed, total, limit in (
            ("backups", len(own), len(counts), MAX_BACKUPS),
            ("volumes in all points together", sum(own), sum(counts.values()), MAX_STORED_VOLUMES // 2),
        ):
            if needed > limit - total:
                raise UserError(
                    f"source {self._source} would have {needed} {label}, and leave too few for the others",
                    fix="keep fewer points with pairvol backup vault --keep, or use another vault",
                )

    def _admit_data(self, length_bytes: int) -> None:
        if self.quota_bytes and self._measured_bytes + self._written_bytes + length_bytes > self.quota_bytes:
            command = format_command("pairvol backup vault --source {} --quota SIZE", self._source)
            raise UserError(
                f"source {self._source} has used its quota of {format_bytes(self.quota_bytes)}, and its recovery points"
                " are intact",
                fix=f"delete points there, or run {command}",
            )
        self._written_bytes += length_bytes
