"""The formats of the records in a vault's directory. Each is converted in memory as it is read."""

import json
from typing import Any

from target.migrations.chain import Chain

VAULT_RECORDS = Chain[dict[str, Any]](1, {})
"""The JSON of a manifest, a policy or a record of damage. Each has its format number in its header."""


def convert_record(text: bytes, number: int, name: str) -> bytes:
    """Return the JSON of the record ``name``, which has the format ``number``, in the present format.

    Raises UserError if a later release has written it, and ValueError if it is damaged.
    """
    VAULT_RECORDS.check(number, name)
    if number == VAULT_RECORDS.latest:
        return text
    VAULT_RECORDS.convert(record := json.loads(text), number)
    return json.dumps(record).encode()
