"""The migration of a state directory from format 7, of release 0.2.0, to format 8. [IO]"""

from target.migrations.state.conversion import JsonObject, StateConversion, rename_keys


def convert(state: StateConversion) -> None:
    state.convert_column("content", "record", _drop_unreliable_samples)


def _drop_unreliable_samples(record: JsonObject) -> JsonObject:
    """In format 7, hosts could overwrite the samples of a store until it was closed."""
    return record if record.get("is_closed") else rename_keys(record, samples=None) | {"is_depleted": True}
