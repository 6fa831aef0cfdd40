"""The builds of pairvol that the benchmark can measure: this checkout, and another installation."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from storage_model.errors import UserError
from target.testing.harness.arrays import Program


@dataclass(frozen=True, slots=True)
class Build:
    """The installation whose commands are in ``bin_directory`` or, if that is None, this checkout."""

    name: str
    bin_directory: Path | None = None

    @classmethod
    def installed_in(cls, bin_directory: Path) -> Self:
        """Return the build with the commands in ``bin_directory``. Raises UserError."""
        if not (bin_directory / "pairvol").exists():
            raise UserError(f"--against {bin_directory}: no pairvol there; give a virtual environment's bin")
        return cls("other", bin_directory.absolute())

    def get_command(self, *arguments: str) -> tuple[str, ...]:
        """Return the command line that runs ``pairvol`` with ``arguments`` in this build."""
        if self.bin_directory is None:
            return sys.executable, "-m", "target", *arguments
        return str(self.bin_directory / "pairvol"), *arguments

    def select[ProgramT: Program](self, program: ProgramT) -> ProgramT:
        """Make an array or a shim run the code of this build, and return it."""
        program.installed_command = self.get_command(program.subcommand) if self.bin_directory else ()
        return program


THIS_BUILD = Build("this")
