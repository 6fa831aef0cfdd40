"""The sequence of steps that converts one kind of stored data from each released format to today's."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from storage_model.errors import UserError


@dataclass(frozen=True)
class Chain[Data]:
    """The migrations of one kind of data, whose present format has the number ``latest``.

    ``steps`` has each earlier format that a release has written, and the function that converts it to the next one.
    A step changes only the ``Data`` that it is given, and is never edited or deleted after its release.
    """

    latest: int
    steps: Mapping[int, Callable[[Data], None]]

    def check(self, number: int, name: str, later_fix: str = "install that version again") -> None:
        """Raise UserError unless format ``number`` can be converted. ``name`` says where the data is."""
        if number > self.latest:
            writer, fix = "a later version of pairvol", later_fix
        elif number != self.latest and number not in self.steps:
            writer, fix = "an unreleased version of pairvol", "use the version that wrote it"
        else:
            return
        raise UserError(
            f"{name}: written by {writer} (format {number}, not {self.latest}); nothing was changed", fix=fix
        )

    def convert(self, data: Data, number: int) -> None:
        """Convert ``data`` in place from format ``number``, which has passed :meth:`check`, to the latest."""
        for source in sorted(self.steps):
            if source >= number:
                self.steps[source](data)
