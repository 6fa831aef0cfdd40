"""The tracebacks of the errors that a test has got from pairvol. [IO]

pytest would print each frame of the initiator, with its source and its arguments. That is some hundred lines which
say no more than the message, and the arguments of a login include its secret.
"""

import sys
from types import TracebackType

from initiator_shim.device import CheckCondition, ScsiStatusError
from storage_model.errors import PairvolError

_OWN_PACKAGES = frozenset({"pairvol", "target", "initiator_shim", "storage_model"})
_LIBRARIES = _OWN_PACKAGES | {"pyscsi", "pytest", "_pytest", "pluggy", "pytest_asyncio"} | sys.stdlib_module_names


def end_at_test(error: BaseException) -> None:
    """Cut the traceback of each expected kind of error in a chain after the test's own last frame.

    The traceback of a bug stays whole, and so does each error that the test's own code was handling.
    """
    seen = set()
    link: BaseException | None = error
    while link is not None and id(link) not in seen:
        seen.add(id(link))
        if isinstance(link, PairvolError | CheckCondition | ScsiStatusError | TimeoutError):
            _cut(link)
        link = link.__cause__ or link.__context__


def _cut(error: BaseException) -> None:
    entries = _list_entries(error)
    last = max((index for index, entry in enumerate(entries) if _is_of_test(entry)), default=None)
    if last is None or not any(_get_package(entry) in _OWN_PACKAGES for entry in entries[last:]):
        return
    entries[last].tb_next = None

    # Skip the errors that pairvol has converted into this one.
    earlier = error.__context__
    while earlier is not None and not any(map(_is_of_test, _list_entries(earlier))):
        earlier = earlier.__context__
    error.__cause__ = None
    error.__context__ = earlier
    error.__suppress_context__ = False


def _list_entries(error: BaseException) -> list[TracebackType]:
    entries = []
    entry = error.__traceback__
    while entry is not None:
        entries.append(entry)
        entry = entry.tb_next
    return entries


def _get_package(entry: TracebackType) -> str:
    return str(entry.tb_frame.f_globals.get("__name__", "")).partition(".")[0]


def _is_of_test(entry: TracebackType) -> bool:
    return _get_package(entry) not in _LIBRARIES
