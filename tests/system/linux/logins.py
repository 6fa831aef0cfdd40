"""The open-iscsi login settings that the tests in the guest use."""

from tests.system.linux.linux_array import (
    ARRAY_SECRET,
    HOST_SECRET,
)

CHAP = (
    "node.session.auth.authmethod=CHAP",
    "node.session.auth.username=host",
    f"node.session.auth.password={HOST_SECRET}",
)
MUTUAL = (*CHAP, "node.session.auth.username_in=array", f"node.session.auth.password_in={ARRAY_SECRET}")
HEADER = "node.conn[0].iscsi.HeaderDigest=CRC32C"
DATA_DIGEST = "node.conn[0].iscsi.DataDigest=CRC32C"
LOGINS = {
    "plain": ("plain", ()),
    "header digest": ("plain", (HEADER,)),
    "data digest": ("plain", (DATA_DIGEST,)),
    "both digests": ("plain", (HEADER, DATA_DIGEST)),
    "CHAP": ("chap", CHAP),
    "CHAP and both digests": ("chap", (*CHAP, HEADER, DATA_DIGEST)),
    "mutual CHAP": ("mutual", MUTUAL),
    "mutual CHAP and both digests": ("mutual", (*MUTUAL, HEADER, DATA_DIGEST)),
}


def describe_login(how: str) -> dict[str, object]:
    """Return the variables of ``steps/login.sh`` for a key of ``LOGINS``."""
    initiator, settings = LOGINS[how]
    digests = {"HEADER_DIGEST": int(HEADER in settings), "DATA_DIGEST": int(DATA_DIGEST in settings)}
    return {"INITIATOR": initiator, "SETTINGS": " ".join(settings), **digests}
