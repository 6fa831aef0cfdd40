"""Site names in the log lines of the array's process. [IO]"""

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from storage_model.site_names import SiteNames


@contextmanager
def log_site_names(get_names: Callable[[], SiteNames]) -> Iterator[None]:
    """Substitute site names in all log lines, for every handler, until the block ends."""

    class NamingRecord(logging.LogRecord):
        def getMessage(self) -> str:
            return get_names().apply(super().getMessage())

    previous = logging.getLogRecordFactory()
    logging.setLogRecordFactory(NamingRecord)
    try:
        yield
    finally:
        logging.setLogRecordFactory(previous)
