"""Build the source archive and the wheel of the last commit, test each in a clean environment, and put them in dist/.

A release needs a clean checkout, its version, a dated changelog entry and frozen formats. Nothing is uploaded.
"""

import argparse
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from storage_model.process.version import IS_RELEASED, RELEASE
from target.testing.harness.processes import ROOT

PACKAGE_VARIABLE = "PAIRVOL_TEST_PACKAGE"
"""The environment variable that names the file which the tests of the suite ``package`` install."""
_FREEZE_MODULE = "tests.upgrade.freeze"
_CONSTRAINTS = "scripts/lib/constraints.txt"


def find_obstacles(checkout: Path) -> Iterator[str]:
    """Yield each reason why ``checkout`` cannot be released, with its fix."""
    if subprocess.check_output(["git", "status", "--porcelain", "--untracked-files=normal"], cwd=checkout):
        yield "the checkout has uncommitted changes, which the build omits; commit or remove them"
    if not IS_RELEASED:
        yield "this is a development version; set IS_RELEASED in storage_model/process/version.py"
    newest_entry = re.search(r"^## .*", (checkout / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)
    if not newest_entry or not re.fullmatch(rf"## \[{re.escape(RELEASE)}\] - \d{{4}}-\d\d-\d\d", newest_entry[0]):
        yield f"CHANGELOG.md does not start with a dated entry; change its heading to: ## [{RELEASE}] - YYYY-MM-DD"
    if subprocess.run([sys.executable, "-m", _FREEZE_MODULE, "--check"], cwd=checkout).returncode != 0:
        yield f"the formats are not frozen; run python -m {_FREEZE_MODULE}, and commit the result"


def _export_commit(checkout: Path, destination: Path) -> None:
    """Write the files of the last commit to a new directory."""
    destination.mkdir()
    archive = subprocess.check_output(["git", "-c", "tar.umask=022", "archive", "HEAD"], cwd=checkout)
    subprocess.run(["tar", "--extract", "--file=-"], input=archive, cwd=destination, check=True)


def _build(source: Path, directory: Path) -> list[Path]:
    """Build the source archive, and the wheel from that archive, with the locked tools. Return both."""
    print("== build", flush=True)
    environment = os.environ | {"PYTHONPATH": ""}  # the checkout must not supply what the archive lacks
    environment["PIP_CONSTRAINT"] = (source / _CONSTRAINTS).as_uri()
    subprocess.run([sys.executable, "-m", "build", f"--outdir={directory}", source], env=environment, check=True)
    return sorted(directory.iterdir())


def _test(package: Path, scratch: Path) -> None:
    print(f"== test {package.name}", flush=True)
    command = sys.executable, "-m", "pytest", "-q", "--system", "--suite=package", f"--basetemp={scratch}"
    subprocess.run(command, cwd=ROOT, env=os.environ | {PACKAGE_VARIABLE: str(package)}, check=True)


def _release(*, is_trial: bool) -> None:
    obstacles = list(find_obstacles(ROOT))
    for obstacle in obstacles:
        print(f"scripts/release: {'before a release' if is_trial else 'refused'}: {obstacle}", file=sys.stderr)
    if obstacles and not is_trial:
        sys.exit(2)
    with TemporaryDirectory(prefix="pairvol.") as scratch:
        _export_commit(ROOT, source := Path(scratch, "source"))
        packages = _build(source, Path(scratch, "dist"))
        for package in packages:
            if package.suffix == ".whl" or not is_trial:  # the wheel was built from the archive, so it covers both
                _test(package, Path(scratch, "test"))
        (ROOT / "dist").mkdir(exist_ok=True)  # only now, so that it never has a file that failed its tests
        for package in packages:
            shutil.copy(package, ROOT / "dist")
            print(f"dist/{package.name}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/release", description=__doc__)
    parser.add_argument("--trial", action="store_true", help="build any commit, and test only the wheel")
    try:
        _release(is_trial=parser.parse_args().trial)
    except subprocess.CalledProcessError as error:
        sys.exit(f"scripts/release: FAILED: {shlex.join(map(str, error.cmd))}")


if __name__ == "__main__":
    main()
