"""The version of pairvol, such as ``0.4.0`` or ``0.4.0.dev0+20261228.g750b35c5e0a1``. [IO]

A release has the plain number, however it was obtained. Between releases, the version names the coming release and its
own commit, and installers sort it before that release.

``git archive`` and the build (``scripts/packaging/build_hook.py``) write the commit into ``commit.txt``. In a checkout
or an editable install, that file is still a template, and importing this module runs git. Commands whose start time
matters must therefore import it only when they need it. The build runs it without the rest of the package.
"""

import subprocess
from pathlib import Path

RELEASE = "0.8.0"
IS_RELEASED = False
"""True if this source is ``RELEASE`` itself, and False while that is in development."""
PREVIOUS_RELEASE = "0.7.0"
"""The only earlier release to which this one connects."""
COMMIT_FILE = Path(__file__).resolve().with_name("commit.txt")
_ROOT = COMMIT_FILE.parents[2]
_HASH_DIGITS = 12
_GIT_TIMEOUT_SECONDS = 10


def _run_git(*arguments: str) -> str:
    """Return the output of a git command in the checkout, which may belong to another user, and is not modified."""
    git = "git", "--no-optional-locks", f"--git-dir={_ROOT / '.git'}", f"--work-tree={_ROOT}"
    return subprocess.check_output(  # noqa: S603 - all arguments are constants
        [*git, *arguments], stderr=subprocess.DEVNULL, text=True, timeout=_GIT_TIMEOUT_SECONDS
    )


def _find_commit() -> str:
    """Return "DATE HASH", or "" if the commit is unknown. "dirty" follows if tracked files have changed since."""
    try:
        recorded = COMMIT_FILE.read_text(encoding="ascii").strip()
        if not recorded.startswith("$Format"):
            return recorded
        commit = _run_git("log", "-1", "--no-show-signature", "--format=%cs %H").strip()
        return f"{commit} dirty" if _run_git("status", "--porcelain", "--untracked-files=no") else commit
    except OSError, ValueError, subprocess.SubprocessError:
        return ""


def _format_version(commit: str) -> str:
    if not commit:
        return RELEASE if IS_RELEASED else f"{RELEASE}.dev0+unknown"

    date, digits, *dirty = commit.split()
    origin = ".".join([date.replace("-", ""), f"g{digits[:_HASH_DIGITS]}", *dirty])
    if not IS_RELEASED:
        return f"{RELEASE}.dev0+{origin}"
    return f"{RELEASE}+{origin}" if dirty else RELEASE


COMMIT = _find_commit()
VERSION = _format_version(COMMIT)
"""The version of the code that this process has loaded, even if another one has been installed since."""
