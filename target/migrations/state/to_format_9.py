"""The migration of a state directory from format 8, of release 0.3.0, to format 9. [IO]"""

from target.migrations.state.conversion import JsonObject, StateConversion, rename_keys


def convert(state: StateConversion) -> None:
    # Format 8 ignored some fields of format 7, so they remain in each record that has not been saved since.
    state.convert_column("pair", "record", _convert_pair)
    state.convert_column("content", "record", lambda record: rename_keys(record, is_closed=None, snapshot=None))

    # Format 8 had two marks for a file that has lost data: the stamp -1, and the negative size of format 7.
    if state.has_table("closed_volume"):
        state.database.execute("REPLACE INTO volume_stamp SELECT volume_id, -1 FROM closed_volume WHERE size_bytes < 0")


def _convert_pair(record: JsonObject) -> JsonObject:
    epochs = {
        key: rename_keys(record[key], overruled_epoch=None) for key in ("committed", "prepared") if record.get(key)
    }
    return rename_keys(record, is_suspect=None, peer_takeover_epoch=None) | epochs
