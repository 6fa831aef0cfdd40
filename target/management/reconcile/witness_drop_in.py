"""The drop-in with the catalog's witness, and the files with its credentials. [IO]"""

import os
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from hashlib import sha256

from storage_model.management.catalog_version import CatalogVersion
from storage_model.management.witness import WitnessSettings
from target.array.reload import Reloader
from target.configuration.config import ArrayConfig, config_document
from target.configuration.schema import Document
from target.state.drop_in_store import SECRETS_DIRECTORY

WITNESS = "witness"
"""The name of the drop-in, and the subject of a ``Progress``."""
_FILE_SUFFIXES = {"ca": "-ca.crt", "certificate": ".crt", "private_key": ".key", "password": ".password"}
"""The fields that carry the contents of a file. Its configuration key is the name with ``_file`` appended."""
_GENERATED_FILES = re.compile(r"witness(-[0-9a-f]{8})?(-ca\.crt|\.crt|\.key|\.password)")


def render_witness(config: ArrayConfig, settings: WitnessSettings, nonce: str) -> tuple[Document, dict[str, bytes]]:
    """Return ``[witness]`` for an array with ``config``, and its secret files by name. ``nonce`` selects the names."""
    kept: Document = config_document(config).get("witness", {}) if settings.keep_credentials else {}
    table = {key: os.path.abspath(value) if key.endswith("_file") else value for key, value in kept.items()}
    table |= {"endpoints": list(settings.endpoints), **({"user": settings.user} if settings.user else {})}
    files, tag = {}, sha256(nonce.encode()).hexdigest()[:8]
    for name, suffix in _FILE_SUFFIXES.items():
        if (text := getattr(settings, name)) is not None:
            files[file := f"witness-{tag}{suffix}"] = text.encode()
            table.pop(f"{name}_env", None)
            table[f"{name}_file"] = f"{SECRETS_DIRECTORY}/{file}"
    return table, files


@asynccontextmanager
async def storing_files(reloader: Reloader, files: Mapping[str, bytes]) -> AsyncIterator[None]:
    """Write the secret ``files``. After the block, delete the witness's files that are not in use."""
    try:
        for name, data in files.items():
            await reloader.drop_ins.write_secret(name, data)
        yield
    finally:
        await reloader.remove_unused_secrets(_GENERATED_FILES)


async def apply_witness(reloader: Reloader, version: CatalogVersion) -> None:
    """Make the drop-in match the witness of ``version``. Raises UserError."""
    if (settings := version.catalog.witness) is None:
        return
    table, files = render_witness(reloader.config, settings, version.find_setting_change(WITNESS).nonce)
    document = {"witness": table} if settings.endpoints else None
    if document != reloader.drop_ins.documents.get(WITNESS):
        async with storing_files(reloader, files):
            await reloader.apply({WITNESS: document})
