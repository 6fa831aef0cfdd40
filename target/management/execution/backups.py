"""The interface through which the core reaches backups and the vault. ``target.backup.service`` implements it. [IO]"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from storage_model.options.address import Address
from target.api.schedule_status import NewerPoint, ScheduleStatus
from target.management.execution.jobs import Work

if TYPE_CHECKING:
    from target.api.commands.credentials import Credential


class Backups:
    """The backups that an array sends and receives. This base class serves an array that can have none."""

    async def start(self) -> None:
        """Start the vault, if the array is one. Raises UserError."""

    async def stop(self) -> None:
        """Cancel the transfers, and stop the vault."""

    def update(self) -> Iterable[ScheduleStatus]:
        """Start the backups that are due, and return the state of each that is sent or received."""
        return ()

    async def list_newer(self, names: Iterable[str], source: str | None) -> list[NewerPoint]:
        """Return the points of the backups ``names`` that may have data which the site ``source`` lacks.

        ``source`` is "" for data from elsewhere, and None for the primary site.
        """
        return []

    def list_work(self) -> Iterable[Work]:
        """Return the running transfers and scrubs."""
        return ()

    def list_tokens(self) -> Iterable[Credential]:
        """Return the tokens that the array accepts as a vault, and those that its backups present."""
        return ()

    @property
    def vault_address(self) -> Address | None:
        """The address in the vault's tokens, or None if the array is not a vault."""
        return None

    async def move_vault(self, host: str) -> None:
        """Give the vault's address another ``host``. Raises UserError."""
