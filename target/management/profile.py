"""The command ``profile``, which returns the URLs and administrator accounts of both sites. [IO]"""

from storage_model.errors import UserError
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from target.management.context import Arguments, Context
from target.management.host_rules import get_portal, is_link_private
from target.management.portals import list_portals
from target.scsi.unit.lun_mask import Privilege


async def build_profile(context: Context, arguments: Arguments) -> JsonObject:
    """Return a profile of ``pairctl``. The peer is omitted, with a progress line, if its account is unavailable."""
    arrays = [_describe_array(context)]
    if context.array.peer is not None:
        try:
            arrays.append(await context.query_peer("profile.read"))
        except UserError as error:
            context.progress(f"warning: the profile lacks {context.array.config.peer_site_name}: {error}")
    return {"arrays": arrays}


async def read_account(context: Context, arguments: Arguments) -> JsonObject:
    """Return this site's part of the peer's profile."""
    if not is_link_private(context):
        raise UserError("the link has no TLS to protect the secret; run pairctl profile there, and append its output")
    return _describe_array(context)


def _describe_array(context: Context) -> JsonObject:
    config = context.array.config
    for rule in get_portal(context).access.rules:
        if (
            rule.matches_name(PAIRCTL_INITIATOR_NAME)
            and rule.chap
            and rule.mask
            and rule.mask.permits(Privilege.MANAGE)
        ):
            try:
                secret = rule.chap.secret.value.decode()
            except UnicodeDecodeError:
                raise UserError(
                    f"the secret of {rule.chap.user} is not text; use chap_secret_file in a profile"
                ) from None
            url = f"iscsi://{list_portals(context.array)[0]['address']}/{config.iqn}"
            return {"site": config.site_name, "url": url, "chap_user": rule.chap.user, "chap_secret": secret}
    raise UserError(
        f"no administrator account exists; add an [[access]] rule for {PAIRCTL_INITIATOR_NAME} with admin = true,"
        " chap_user and chap_secret_file, then run pairctl reload"
    )
