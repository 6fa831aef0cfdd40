"""The traceback of an error that a test has got from pairvol. [IO]

pytest would print each frame of the initiator, with its source and its arguments. That is some hundred lines which
say no more than the message, and the arguments of a login include its secret.
"""

import sys
from types import TracebackType

from initiator_shim.device import CheckCondition, ScsiStatusError
from storage_model.errors import PairvolError

_OWN_PACKAGES = frozenset({"pairvol", "target", "initiator_shim", "storage_model"})
_LIBRARIES = _OWN_PACKAGES | {"pyscsi", "pytest", "_pytest", "pluggy", "pytest_asyncio"} | sys.stdlib_module_names


def end_at_test(error: BaseException, traceback: TracebackType) -> None:
    """Cut the traceback of an expected kind of error after the test's own last frame. That of a bug stays whole."""
    if not isinstance(error, PairvolError | CheckCondition | ScsiStatusError | TimeoutError):
        return

    entries = [traceback]
    while (following := entries[-1].tb_next) is not None:
        entries.append(following)
    packages = [entry.tb_frame.f_globals.get("__name__", "").partition(".")[0] for entry in entries]

    last = max((index for index, package in enumerate(packages) if package not in _LIBRARIES), default=None)
    if last is not None and _OWN_PACKAGES.intersection(packages[last:]):
        entries[last].tb_next = None
        error.__cause__ = None  # which also hides the context
