"""Rolling upgrade: an array opens the state of the previous version and replicates with that version.

The previous version is the latest ``v*`` tag before HEAD, or HEAD itself if there is none. In that case both arrays run
the same code, which checks only the test itself, and a format change (allowed before the first release) fails here
until it is committed.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.configuration import PairSpec
from scripts.harness.processes import ROOT
from storage_model.pair.states import PairRole
from storage_model.protocol.pair_cdb import PairOut
from tests.support.pair_of_arrays import BLOCK, ArrayUnderTest, PairOfArrays, pair_of_arrays

PACKAGES = ("storage_model", "target", "initiator_shim")


def run(*command: str, cwd: Path = ROOT, stdin: bytes = b"") -> bytes:
    return subprocess.run(command, cwd=cwd, input=stdin, stdout=subprocess.PIPE, check=True, timeout=60).stdout


@pytest.fixture(scope="module")
def before(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the packages of the previous version."""
    assert (ROOT / ".git").exists(), "this test needs a git clone, to find the previous version"
    arguments = "tag --list v* --merged HEAD --no-contains HEAD --sort=-version:refname"
    releases = run("git", *arguments.split()).decode().split()
    folder = tmp_path_factory.mktemp("before")
    run("tar", "-x", cwd=folder, stdin=run("git", "archive", *(releases[:1] or ["HEAD"]), *PACKAGES))
    found = run(sys.executable, "-c", "import target; print(target.__file__)", cwd=folder).decode()
    assert Path(found).is_relative_to(folder), "else both arrays would run this version"
    return folder


def block(text: str) -> bytes:
    return text.encode().ljust(BLOCK, b".")


async def upgrade(arrays: PairOfArrays, array: ArrayUnderTest) -> None:
    """Restart the array with the code of this checkout and its existing state."""
    await array.stop()
    array.root = ROOT
    await array.start()
    await arrays.linked()


async def swap(arrays: PairOfArrays, lun: int, to: ArrayUnderTest) -> None:
    """Split the pair, write to the P-VOL and swap it to the array ``to``. Assert that the write survives."""
    old = arrays.b if to is arrays.a else arrays.a
    await old.control(lun, PairOut.SPLIT)
    assert (await old.write(lun, 7, block(f"by {old.site}"))).status == 0
    await to.control(lun, PairOut.SWAP_RESYNC)
    assert (await to.read(lun, 7)).data_in == block(f"by {old.site}")
    await arrays.mirroring(lun)
    assert (await to.write(lun, 8, block(f"by {to.site}"))).status == 0
    assert (await to.status(lun)).role is PairRole.P_VOL and arrays.equal(lun)


@pytest.mark.slow
@pytest.mark.parametrize("first", ["a", "b"])
async def test_one_site_is_upgraded_after_the_other(tmp_path: Path, before: Path, first: str) -> None:
    """The pair ``old`` is created by two old arrays, and ``mixed`` by one old and one upgraded array."""
    async with pair_of_arrays(tmp_path, PairSpec("old"), PairSpec("mixed", quorum=True), root=before) as arrays:
        await arrays.create(0)
        assert (await arrays.a.write(0, 0, block("before"))).status == 0
        sites = (arrays.a, arrays.b) if first == "a" else (arrays.b, arrays.a)
        await upgrade(arrays, sites[0])
        await arrays.mirroring(0)
        await arrays.create(1)
        for lun in (0, 1):
            await swap(arrays, lun, arrays.b)
            await swap(arrays, lun, arrays.a)
        await upgrade(arrays, sites[1])
        for lun in (0, 1):
            await arrays.mirroring(lun)
            await swap(arrays, lun, arrays.b)
        assert (await arrays.b.read(0, 0)).data_in == block("before")
        assert "Traceback" not in arrays.a.log + arrays.b.log
