"""The conversion of the join tokens that a site has issued or is using, from format 2 to format 4. [IO]"""

import json
import zlib
from base64 import b32decode, b32encode

from target.migrations.state.conversion import StateConversion, encode, rename_keys

_FILE = "secrets/setup.json"
_PREFIX = "pv1"
_NAME_LENGTH_OFFSET = 40
_CHECKSUM_BYTES = 3


def convert_join_tokens(state: StateConversion) -> None:
    if (data := state.read(_FILE)) is None:
        return
    joins = json.loads(data)

    # A token of site replace becomes void, because it lacks the outage for which it is valid.
    first = (each for each in joins.get("issued", ()) if not each.get("is_replacement"))
    joins["issued"] = [rename_keys(each, is_replacement=None) for each in first]

    # A site of format 4 that has never started takes this step too. Unlike format 2, it omits an empty value.
    if joins.get("pending_token") and joins.get("joined_with") == "":
        joins["pending_token"] = _widen_name_length(joins["pending_token"])
    state.write(_FILE, encode(joins).encode())


def _widen_name_length(token: str) -> str:
    """Return the token with two bytes instead of one for the length of its issuer's name."""
    digits = token.removeprefix(_PREFIX).upper()
    old = b32decode(digits + "=" * (-len(digits) % 8))[:-_CHECKSUM_BYTES]
    new = old[:_NAME_LENGTH_OFFSET] + b"\0" + old[_NAME_LENGTH_OFFSET:]
    checksum = zlib.crc32(new).to_bytes(4)[:_CHECKSUM_BYTES]
    return _PREFIX + b32encode(new + checksum).decode().rstrip("=").lower()
