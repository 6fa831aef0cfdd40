"""The option ``--store``, which chooses the place for the stores of a site's new volumes. [IO]"""

import os
import re
import tempfile

from storage_model.errors import UserError
from storage_model.process.locations import fix_for_path
from target.api.commands.configuration import POOL_PREFIX
from target.configuration.site_record import DefaultStore, Store
from target.management.reconcile.stores import open_pool

_POOL = re.compile(r"[^/@\0]+(/[^/@\0]+)?")


def parse_default_store(text: str, ceph_conf: str | None, ceph_user: str | None) -> DefaultStore:
    """Return the value of ``--store``: an absolute path, ``rbd:POOL`` or ``rbd:POOL/NAMESPACE``. Raises UserError."""
    if text.startswith(POOL_PREFIX):
        if not _POOL.fullmatch(pool := text.removeprefix(POOL_PREFIX)):
            raise UserError(f"--store {text}: not a Ceph pool", fix="give rbd:POOL or rbd:POOL/NAMESPACE")
        if ceph_conf is not None and not os.path.isabs(ceph_conf):
            raise UserError(f"--ceph-conf {ceph_conf}: not an absolute path", fix="give the complete path")
        return DefaultStore(pool=pool, ceph_conf=ceph_conf, ceph_user=ceph_user)

    if ceph_conf is not None or ceph_user is not None:
        raise UserError("--ceph-conf and --ceph-user require --store rbd:POOL", fix="omit them")
    if not os.path.isabs(text):
        raise UserError(f"--store {text}: not an absolute path", fix="give a directory, such as /srv/pairvol")
    return DefaultStore(directory=os.path.normpath(text))


def check_default_store(store: DefaultStore) -> None:
    """Raise UserError unless volumes can be created in ``store``. Blocks.

    A directory is not created, because a missing one may mean that its file system is not mounted.
    """
    if store.pool:
        open_pool(Store(rbd=f"{store.pool}/", ceph_conf=store.ceph_conf, ceph_user=store.ceph_user)).check()
        return
    try:
        tempfile.TemporaryFile(dir=store.directory).close()
    except OSError as error:
        fix = fix_for_path(error, store.directory, is_read_only=False)
        raise UserError(f"--store {store.directory}: {error.strerror}", fix=fix) from None
