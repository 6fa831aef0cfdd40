"""The option ``--store``, which chooses the place for the stores of a site's new volumes. [IO]"""

import os
import tempfile

from storage_model.errors import UserError, fix_for_file
from target.configuration.site_record import DefaultStore


def parse_default_store(text: str, ceph_conf: str | None, ceph_user: str | None) -> DefaultStore:
    """Return the value of ``--store``, which is an absolute path. Raises UserError."""
    if not os.path.isabs(text):
        raise UserError(f"--store {text}: not an absolute path", fix="give a directory, such as /srv/pairvol")
    return DefaultStore(directory=os.path.normpath(text))


def check_default_store(store: DefaultStore) -> None:
    """Raise UserError unless volumes can be created in ``store``. Blocks.

    The directory is not created, because a missing one may mean that its file system is not mounted.
    """
    try:
        tempfile.TemporaryFile(dir=store.directory).close()
    except OSError as error:
        raise UserError(f"--store {store.directory}: {error.strerror}", fix=fix_for_file(error)) from None
