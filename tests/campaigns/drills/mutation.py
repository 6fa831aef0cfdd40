"""The run of a drill against a mutant.

The arrays can be processes of their own, so a mutant is an edit of a copy of the source.
"""

import asyncio
import re
import shutil
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

from target.testing.harness.processes import ROOT

_PACKAGES = ("initiator_shim", "scripts", "storage_model", "target", "tests")
_CRASH = re.compile(r"has a traceback|` crashes: |ENDS: .*(exception:|raised |has ended:|has died)")
"""The violations that report an exception, in a process or in the simulator."""


class Mutant(NamedTuple):
    """The replacement of ``original``, which occurs once in ``file``, by ``mutated``.

    ``drill`` must then fail without a crash. Its report must match the regular expression ``violation``.
    """

    name: str
    file: str
    original: str
    mutated: str
    drill: str
    violation: str

    def is_caught_in(self, report: str) -> bool:
        """Return True if the runner's ``report`` has the expected violation, and no program has crashed."""
        if not report.startswith("FAILED") or _CRASH.search(report):
            return False
        return re.search(self.violation, report) is not None


async def is_caught(mutant: Mutant) -> bool:
    """Run the mutant's drill on a mutated copy of the source, and print the result."""
    with tempfile.TemporaryDirectory(prefix="mutant-") as directory:
        for package in _PACKAGES:
            shutil.copytree(ROOT / package, Path(directory, package))
        file = Path(directory, mutant.file)
        file.write_text(file.read_text().replace(mutant.original, mutant.mutated))
        command = "env", f"PYTHONPATH={directory}", f"TMPDIR={directory}", sys.executable, "-m", __package__
        runner = await asyncio.create_subprocess_exec(
            *command, mutant.drill, cwd=directory, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await runner.communicate()

    report = output.decode()
    if not mutant.is_caught_in(report):
        print(
            f"MISSED {mutant.name}: expected {mutant.violation} and no crash, but got:\n{report}",
            flush=True,
        )
        return False

    print(f"caught {mutant.name} in {mutant.drill}\n{report.splitlines()[1]}", flush=True)
    return True
