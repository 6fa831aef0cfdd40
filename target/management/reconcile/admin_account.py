"""The administrator's account that ``pairvol init`` has created, as the catalog prescribes it. [IO]"""

from storage_model.management.catalog import Catalog
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from target.array.array import Array
from target.array.reload import Reloader
from target.management.setup.site_directory import ADMIN_SECRET

ADMIN = "admin"
"""The subject of a ``Progress`` for this account."""


async def apply_admin(array: Array, reloader: Reloader, catalog: Catalog) -> None:
    """Put the catalog's secret into effect, and end the sessions that have used another one. Raises UserError."""
    if catalog.admin is None or "admin" not in reloader.drop_ins.documents:
        return
    secret = catalog.admin.secret.encode()
    if any(rule.chap is not None and rule.chap.secret.value == secret for rule in array.secrets.access_rules):
        return
    await reloader.drop_ins.write_secret(ADMIN_SECRET, secret)
    await reloader.apply({})
    for connection in list(array.portal.logged_in):
        nexus = connection.nexus
        if connection.local_user is None and nexus is not None and nexus.initiator_name == ADMIN_INITIATOR_NAME:
            connection.drop("the administrator's secret has changed")
