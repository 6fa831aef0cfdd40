"""The configuration that a joining site receives: the witness, the catalog, and the volumes that have a pair. [IO]"""

import os
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path

from storage_model.errors import UserError
from storage_model.management.catalog_version import CatalogVersion
from storage_model.management.witness import WitnessSettings
from target.configuration.config import ArrayConfig, config_document
from target.configuration.schema import Document
from target.management.reconcile.host_drop_in import HOSTS_DROP_IN, render_hosts
from target.management.reconcile.shared_catalog import CATALOG_FILE
from target.management.setup.site_directory import CERTIFICATE, PRIVATE_KEY, WEB_PASSWORD, read_file
from target.state.drop_in_store import SECRETS_DIRECTORY

_WITNESS_FILES = {
    "ca_file": "witness-ca.crt",
    "certificate_file": "witness.crt",
    "private_key_file": "witness.key",
    "password_file": "witness.password",
}
_LOCAL_VOLUME_KEYS = ("file", "nbd", "rbd", "ceph_conf", "ceph_user")
_SECTIONS = {
    "admin": {"access"},
    HOSTS_DROP_IN: {"access"},
    "volume-*": {"catalog", "volumes", "pairs"},
    "witness": {"witness"},
}
"""The sections that a received drop-in may have, by the pattern of its name. Other names are refused."""
_OWN_SECRETS = (CERTIFICATE, PRIVATE_KEY, WEB_PASSWORD)
_BYTES_AS_TEXT = "latin-1"


@dataclass(slots=True)
class Bundle:
    """Drop-ins and the secrets that they name. Written in order, the drop-ins form a valid configuration at each step.

    The values of ``secrets`` have one character for each byte, so that a bundle can be sent as JSON.
    """

    drop_ins: dict[str, Document] = field(default_factory=dict)
    secrets: dict[str, str] = field(default_factory=dict)

    def add_secret(self, name: str, data: bytes) -> str:
        """Add a secret file, and return its path for use in a drop-in."""
        self.secrets[name] = data.decode(_BYTES_AS_TEXT)
        return f"{SECRETS_DIRECTORY}/{name}"

    def list_secrets(self) -> Iterable[tuple[str, bytes]]:
        """Return the name and the contents of each secret file."""
        return ((name, text.encode(_BYTES_AS_TEXT)) for name, text in self.secrets.items())

    def check_received(self, issuer: str) -> None:
        """Raise UserError if the bundle from ``issuer`` has settings that are this site's own, or names its files."""
        sent = [f"{SECRETS_DIRECTORY}/{name}" for name in self.secrets]
        refused = [name for name in self.secrets if name in _OWN_SECRETS]
        for name, document in self.drop_ins.items():
            if not any(fnmatchcase(name, pattern) and set(document) <= each for pattern, each in _SECTIONS.items()):
                refused.append(f"{name}.toml")
            for value in document.values():
                for table in value if isinstance(value, list) else [value]:
                    refused += [key for key in table if key in _LOCAL_VOLUME_KEYS]
                    refused += [key for key in table if key.endswith("_file") and table[key] not in sent]
        if refused:
            raise UserError(
                f"{issuer} has sent {refused[0][:40]!r}, which only this site may set",
                fix="use the same version of pairvol at both sites",
            )

    def add_witness(self, table: Document) -> None:
        """Add ``[witness]``, with copies of its files and its password. Raises UserError."""
        table = dict(table)
        for key in _WITNESS_FILES.keys() & table.keys():
            table[key] = self.add_secret(_WITNESS_FILES[key], read_file(table[key]))
        if variable := table.pop("password_env", None):
            password = os.environb[os.fsencode(variable)]
            table["password_file"] = self.add_secret(_WITNESS_FILES["password_file"], password)
        self.drop_ins["witness"] = {"witness": table}

    def add_built_in_witness(self, settings: WitnessSettings) -> None:
        """Add ``[witness]`` with the settings that a witness token stands for."""
        assert settings.ca and settings.password
        contents = {"ca_file": settings.ca, "password_file": settings.password}
        files = {key: self.add_secret(_WITNESS_FILES[key], text.encode()) for key, text in contents.items()}
        self.drop_ins["witness"] = {"witness": {"endpoints": list(settings.endpoints), "user": settings.user, **files}}


def build_bundle(
    config: ArrayConfig, drop_ins: Mapping[str, Document], version: CatalogVersion, sizes: Mapping[str, int]
) -> Bundle:
    """Return the peer's counterpart of ``config``. ``sizes`` has the volume sizes in bytes. Blocks; raises UserError.

    The site's reconciler could derive the hosts and most volumes from the catalog. They are included so that hosts can
    log in from the first start, and find the LUNs not ready instead of missing.

    Hand-written access rules are not included, because their secrets and addresses may be specific to this site.
    """
    bundle = Bundle()
    sized = tuple(replace(volume, size_bytes=sizes.get(volume.name, volume.size_bytes)) for volume in config.volumes)
    document = config_document(replace(config, volumes=sized))
    if "witness" in document:
        bundle.add_witness(document["witness"])
    volumes = {volume["name"]: volume for volume in document.get("volumes", ())}
    for pair in document.get("pairs", ()):
        volume = {key: value for key, value in volumes[pair["volume"]].items() if key not in _LOCAL_VOLUME_KEYS}
        name = f"volume-{volume['name']}"
        origin = {key: value for key, value in drop_ins.get(name, {}).items() if key == "catalog"}
        bundle.drop_ins[name] = {**origin, "volumes": [volume], "pairs": [pair]}
    if "admin" in drop_ins:
        bundle.drop_ins["admin"] = {
            "access": [_copy_rule(rule, config, bundle) for rule in drop_ins["admin"]["access"]]
        }
    rules, files = render_hosts(version.catalog, config.site_names.peer_serial)
    bundle.drop_ins |= {HOSTS_DROP_IN: {"access": rules}} if rules else {}
    for name, data in {**files, CATALOG_FILE: version.encode().encode()}.items():
        bundle.add_secret(name, data)
    return bundle


def _copy_rule(rule: Document, config: ArrayConfig, bundle: Bundle) -> Document:
    """Return an access rule with the paths that its secrets have in ``bundle``, and add those to it."""
    paths = {key: Path(str(config.state_dir), rule[key]) for key in rule if key.endswith("_file")}
    return rule | {key: bundle.add_secret(path.name, read_file(path)) for key, path in paths.items()}
