"""The part of the migration to format 7 that gives an array a signing key, and with it a new identity. [IO]

The old identity was a random name, which the witness knows, so the key cannot be derived from it alone. A site can
therefore not compute its peer's new identity, and takes it from the next array with pair records that connects.

The keys of all records at the witness contain identities, so the array enrols there again, which needs that
connection. A site that has lost a tiebreak therefore cannot win it again. The winner has the result in its pair
records, from which it writes the register again.
"""

import json
import secrets
from hashlib import sha256

from target.migrations.state.conversion import StateConversion

_SECRET_BYTES = 16
_TABLES = """
DROP TABLE array;
CREATE TABLE array (serial TEXT PRIMARY KEY, secret BLOB NOT NULL, generation INTEGER NOT NULL DEFAULT 0) STRICT;
UPDATE peer SET identity = 'paired' WHERE identity != '';  -- ANY_PAIRED_ARRAY, unless it is being replaced
DELETE FROM witness_generation;
"""


def replace_identity(state: StateConversion) -> None:
    """Give the array its secret. That ends with the old tag of its side files, some of which may be out of reach."""
    rows = state.database.execute("SELECT serial, identity, generation FROM array").fetchall()
    state.database.executescript(_TABLES)
    for serial, identity, generation in rows:
        secret = _create_secret(state, identity) + bytes.fromhex(identity[:8])
        state.database.execute("INSERT INTO array VALUES (?, ?, ?)", (serial, secret, generation))


def _create_secret(state: StateConversion, identity: str) -> bytes:
    """Derive the secret from the link's private key if possible, so that a backup converts to the same identity."""
    setup = json.loads(state.read("secrets/site.json") or "{}").get("setup")
    if setup is None:
        return secrets.token_bytes(_SECRET_BYTES)
    return sha256(f"{identity} {setup['key_pair']['private_key']}".encode()).digest()[:_SECRET_BYTES]
