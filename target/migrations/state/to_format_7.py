"""The migration of a state directory from format 4 to format 7, that of release 0.2.0. [IO]"""

import json
from collections import defaultdict

from storage_model.protocol.pair_cdb import is_host_name
from target.migrations.state.conversion import JsonObject, StateConversion, encode, rename_keys
from target.migrations.state.identity import replace_identity
from target.migrations.state.site_record import replace_drop_ins
from target.migrations.vault import forget_vault_volumes

_NEVER = 1
_SMPL = 0
_TABLES = """
DROP TABLE lun_mapping;
CREATE TABLE attachment (lun INTEGER, host TEXT, record TEXT NOT NULL, PRIMARY KEY (lun, host)) STRICT;
CREATE TABLE IF NOT EXISTS volume_stamp (volume_id TEXT PRIMARY KEY, stamp INTEGER NOT NULL) STRICT;
"""


def convert(state: StateConversion) -> None:
    """Raise UserError if a part of the installation is out of reach, or if a drop-in cannot be converted."""
    replace_drop_ins(state)
    if not state.has_table("array"):  # it has never started
        return

    forget_vault_volumes(state.database, state.path)  # convert_vault takes them out before this plan is applied
    _convert_pairs(state)
    _convert_lun_mappings(state)
    replace_identity(state)


def _convert_pairs(state: StateConversion) -> None:
    """Move the settings of each pair into its epochs. Both sites must get the same result without a connection."""
    rows = state.database.execute("SELECT name, record, parameters FROM pair WHERE parameters IS NOT NULL").fetchall()
    for name, record_text, parameters_text in rows:
        record: JsonObject = json.loads(record_text)
        parameters: JsonObject = json.loads(parameters_text)
        is_hand_written = any(each.pair == name for each in state.configuration.volumes)

        for epoch in filter(None, (record["committed"], record.get("prepared"))):
            # The CREATE of a hand-written pair can override the configured fence level. With NEVER here, the level in
            # force stays unless both configurations name another.
            fence = _NEVER if is_hand_written else epoch["fence"]
            settings = {"group": parameters["group"], "fence": fence, "uses_leases": parameters["reads"] == "lease"}
            epoch["settings"] = None if epoch["state"] == _SMPL else settings

        parameters = rename_keys(parameters, stretched="active_active", reads=None)
        state.database.execute("REPLACE INTO pair VALUES (?, ?, ?)", (name, encode(record), encode(parameters)))


def _convert_lun_mappings(state: StateConversion) -> None:
    """Turn the WWIDs that each session has seen into attachments of its host."""
    sessions: defaultdict[tuple[int, str], dict[str, str]] = defaultdict(dict)
    for nexus, wwids in state.database.execute("SELECT nexus, wwids FROM lun_mapping ORDER BY rowid").fetchall():
        host = json.loads(nexus)["initiator_name"]
        for lun, wwid in json.loads(wwids).items() if is_host_name(host) else ():
            sessions[int(lun), host][nexus] = wwid

    state.database.executescript(_TABLES)
    for (lun, host), seen in sessions.items():
        # A host used to end its stale state with a new session, and left the record of the old one behind.
        *_, latest = seen.values()
        record = {"sessions": {nexus: wwid for nexus, wwid in seen.items() if wwid == latest}}
        state.database.execute("INSERT INTO attachment VALUES (?, ?, ?)", (lun, host, encode(record)))
