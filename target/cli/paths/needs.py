"""The paths that a hand-written file or a Ceph client needs, and those that the site record still uses. [IO]"""

import os
import re
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from storage_model.errors import UserError
from storage_model.options.text import parse_toml
from storage_model.process.locations import SECRETS_DIRECTORY, SITE_RECORD_FILE
from target.cli.paths.permissions import PathUse, ServiceAccount, read_trusted_text

DEFAULT_CEPH_CONF = "/etc/ceph/ceph.conf"
_DEFAULT_CEPH_USER = "admin"
_DEFAULT_KEYRINGS = "/etc/ceph/$cluster.$name.keyring,/etc/ceph/$cluster.keyring,/etc/ceph/keyring"
_MAX_RECORD_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class Need:
    """An absolute path that the array needs. An ``is_temporary`` need ends with its command."""

    path: str
    use: PathUse
    may_create: bool = False
    is_temporary: bool = False
    ceph_client: str = ""
    """The user and the configuration file whose credentials these are."""


def _name_ceph_client(conf: str | None, user: str | None) -> str:
    return f"{user or _DEFAULT_CEPH_USER} {os.path.normpath(conf or DEFAULT_CEPH_CONF)}"


def list_ceph_needs(account: ServiceAccount, conf: str | None, user: str | None) -> list[Need]:
    """Return Ceph's configuration file and the keyring of ``user``, if they exist. Blocks; raises UserError."""
    conf = conf or DEFAULT_CEPH_CONF
    user = user or _DEFAULT_CEPH_USER
    try:
        settings = _parse_ceph_settings(read_trusted_text(account, conf), user)
    except OSError:  # the array reports that
        return []

    text = settings.get("keyfile") or settings.get("keyring") or _DEFAULT_KEYRINGS
    for name, value in {"cluster": "ceph", "name": f"client.{user}", "type": "client", "id": user}.items():
        text = text.replace(f"${name}", value).replace(f"${{{name}}}", value)
    keyrings = [each for each in re.split(r"[,;\s]+", text) if os.path.isabs(each) and os.path.isfile(each)]
    return [Need(path, PathUse.CEPH, ceph_client=_name_ceph_client(conf, user)) for path in (conf, *keyrings[:1])]


def _parse_ceph_settings(text: str, user: str) -> dict[str, str]:
    """Return the settings that apply to a client. A more specific section takes precedence."""
    sections: dict[str, dict[str, str]] = {}
    current: dict[str, str] = {}
    for line in text.splitlines():
        if heading := re.match(r"\s*\[\s*(\S+?)\s*\]", line):
            current = sections.setdefault(heading[1], {})
        elif setting := re.match(r"\s*(\w+)\s*=([^#;]*)", line):
            current[setting[1]] = setting[2].strip().strip("\"'")
    return sections.get("global", {}) | sections.get("client", {}) | sections.get(f"client.{user}", {})


def list_config_needs(account: ServiceAccount, path: str) -> list[Need] | None:
    """Return the paths that the array needs for the configuration file ``path``: the file, and those that it names.

    Return [] if the file is absent, and None if it is not TOML. The settings are not validated, because that needs the
    state directory, which root distrusts. Blocks; raises UserError or OSError.
    """
    if not os.path.lexists(path):
        return []

    needs = [Need(path, PathUse.INPUT)]
    text = read_trusted_text(account, path)
    try:
        document = parse_toml(text, path, example="")
    except UserError:  # the array reports that
        return None

    for table in _list_tables(document):
        texts = {key: value for key, value in table.items() if isinstance(value, str)}
        as_paths = {key: os.path.abspath(Path(path).parent / value) for key, value in texts.items()}

        # A name that starts with $ is in the directory of systemd's credentials.
        input_keys = [key for key in texts if key.endswith("_file") and not texts[key].startswith("$")]
        needs += [Need(as_paths[key], PathUse.INPUT) for key in input_keys]

        if os.path.isabs(texts.get("file", "")):  # a relative one is in the state directory
            use = PathUse.PROTECTED_VOLUME if table.get("write_protected") else PathUse.VOLUME
            needs.append(Need(as_paths["file"], use, may_create="size" in table))
        if "rbd" in texts:
            needs += list_ceph_needs(account, as_paths.get("ceph_conf"), texts.get("ceph_user"))
    return needs


def _list_tables(document: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for section in document.values():
        yield from (each for each in (section if isinstance(section, list) else [section]) if isinstance(each, dict))


@dataclass(frozen=True, slots=True)
class RecordedStores:
    """The stores in the site record. The array writes that, so it decides only whether a grant ends."""

    files: frozenset[str]
    directories: frozenset[str]
    ceph_clients: frozenset[str]

    @classmethod
    def read(cls, state_dir: Path) -> RecordedStores | None:
        """Return the stores, or None if there is no valid record. Blocks."""
        from target.configuration.site_record import SiteRecord  # slow to import

        # Root reads a file of the array's user, who could replace it with a symbolic link or a FIFO.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
        path = state_dir / SECRETS_DIRECTORY / SITE_RECORD_FILE
        with suppress(OSError, ValueError, UserError), open(os.open(path, flags), "rb") as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                return None
            record = SiteRecord.decode(file.read(_MAX_RECORD_BYTES))

            stores = [volume.store for volume in record.volumes.values()]
            files = frozenset(str(state_dir / store.file) for store in stores if store.file)
            directories = {str(state_dir / record.default_store.directory), *map(os.path.dirname, files)}

            clients = {_name_ceph_client(store.ceph_conf, store.ceph_user) for store in stores if store.rbd}
            if record.default_store.pool:
                clients.add(_name_ceph_client(record.default_store.ceph_conf, record.default_store.ceph_user))
            return cls(files, frozenset(directories), frozenset(clients))
        return None

    def includes(self, need: Need) -> bool:
        if need.use is PathUse.CEPH:
            return need.ceph_client in self.ceph_clients
        if need.use is PathUse.DIRECTORY:
            return need.path in self.directories
        return need.use is not PathUse.INPUT and need.path in self.files
