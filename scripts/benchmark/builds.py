"""The builds of pairvol that the benchmark can measure: this checkout, and another installation."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Self, TypeVar

from scripts.harness.arrays import Program, Shim
from storage_model.errors import UserError

_ProgramT = TypeVar("_ProgramT", bound=Program)


@dataclass(frozen=True, slots=True)
class Build:
    """The installation whose commands are in ``bin_directory`` or, if that is None, this checkout."""

    name: str
    bin_directory: Path | None = None

    @classmethod
    def installed_in(cls, bin_directory: Path) -> Self:
        """Return the build with the commands in ``bin_directory``. Raises UserError."""
        if not (bin_directory / "pairvol serve").exists():
            raise UserError(f"--against {bin_directory}: no pairvol serve there; give a virtual environment's bin")
        return cls("other", bin_directory.absolute())

    @property
    def cli(self) -> tuple[str, ...]:
        return self._installed("pairvol") or (sys.executable, "-m", "target")

    def select(self, program: _ProgramT) -> _ProgramT:
        """Make an array or a shim run the code of this build, and return it."""
        program.installed_command = self._installed("pairvol shim" if isinstance(program, Shim) else "pairvol serve")
        return program

    def _installed(self, command: str) -> tuple[str, ...]:
        if self.bin_directory is None:
            return ()
        return "env", "--unset=PYTHONPATH", str(self.bin_directory / command)  # PYTHONPATH names this checkout


THIS_BUILD = Build("this")
