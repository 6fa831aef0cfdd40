"""Mutants for the matrix: one deliberate bug in each guard that the commands share, and a cell that catches it.

The arrays are processes of their own, so a mutant is an edit of a copy of the source.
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

    ``cell`` must then fail without a crash. Its report must match the regular expression ``violation``.
    """

    name: str
    file: str
    original: str
    mutated: str
    cell: str
    violation: str

    def is_caught_in(self, report: str) -> bool:
        """Return True if the runner's ``report`` has the expected violation, and no program has crashed."""
        if not report.startswith("FAILED") or _CRASH.search(report):
            return False
        return re.search(self.violation, report) is not None


MUTANTS = [
    Mutant(
        "mapping-stays-at-one-site",
        "target/catalog/catalog.py",
        "each.site == site or each.volume in self.volumes",
        "each.site == site",
        "volume-pair/healthy/local/berlin",
        "TRUTHFUL: HEALTHY, but the path to db at paris",
    ),
    Mutant(
        "store-is-known-by-its-path",
        "target/array/store_identity.py",
        "if found.verdict.is_refused:",
        "if False:",
        "reload/store-foreign/local/berlin",
        "NO_LOSS: the WWID of db has changed",
    ),
    Mutant(
        "restore-keeps-the-wwid",
        "target/management/commands/restore.py",
        "prepare, keeps_wwids=keeps_wwids",
        "prepare, keeps_wwids=True",
        "snapshot-restore-newest/host-disconnected/active_active/berlin",
        "NO_LOSS: the data has changed under a host",
    ),
    Mutant(
        "missing-side-file-is-damaged",
        "target/snapshots/file_store.py",
        "if is_expected or not isinstance(error, FileNotFoundError):",
        "if False:",
        "reload/side-files-missing/active_active/berlin",
        "NO_LOSS: snapshot hidden of db at berlin is gone",
    ),
    Mutant(
        "loss-needs-no-confirmation",
        "target/api/plan.py",
        "if losses := self.list_unaccepted(consent):",
        "if False:",
        "host-unmap/host-logged-in/active_active/berlin",
        "NO_LOSS: a logged-in host has lost its disk",
    ),
    Mutant(
        "command-waits-for-a-hung-disk",
        "target/management/commands/snapshots.py",
        "await volume.check_responds()",
        "pass",
        "snapshot-delete-oldest/store-hung/active_active/berlin",
        "ENDS: `snapshot delete .* does not end",
    ),
    Mutant(
        "event-loop-waits-for-a-disk",
        "target/volumes/store_access.py",
        "    running = _calls.copy()",
        "    os.path.exists(path)\n    running = _calls.copy()",
        "volume-grow/store-hung/active_active/berlin",
        "ISOLATED: berlin no longer serves the bystander",
    ),
    Mutant(
        "option-is-ignored",
        "target/management/commands/volume/set.py",
        'check_name(request.group, "--group")',
        "request.name",
        "volume-regroup/healthy/active_active/berlin",
        "TRUTHFUL: success, but no effect",
    ),
    Mutant(
        "sessions-outlive-their-access",
        "target/array/reload.py",
        "    portal.recheck_access(retained_luns)",
        "",
        "host-remove/host-logged-in/active_active/berlin",
        "TRUTHFUL: success, but no effect",
    ),
]


async def is_caught(mutant: Mutant, module: str = "tests.matrix") -> bool:
    """Run the mutant's cell with the runner ``module`` on a mutated copy of the source, and print the result."""
    with tempfile.TemporaryDirectory(prefix="mutant-") as directory:
        for package in _PACKAGES:
            shutil.copytree(ROOT / package, Path(directory, package))
        file = Path(directory, mutant.file)
        file.write_text(file.read_text().replace(mutant.original, mutant.mutated))
        command = "env", f"PYTHONPATH={directory}", f"TMPDIR={directory}", sys.executable, "-m", module
        runner = await asyncio.create_subprocess_exec(
            *command, mutant.cell, cwd=directory, stdout=asyncio.subprocess.PIPE
        )
        output, _ = await runner.communicate()

    report = output.decode()
    if not mutant.is_caught_in(report):
        print(
            f"MISSED {mutant.name}: expected {mutant.violation} and no crash, but got:\n{report}",
            flush=True,
        )
        return False

    print(f"caught {mutant.name} in {mutant.cell}\n{report.splitlines()[1]}", flush=True)
    return True
