"""The sources of an array's configuration: a file or volume options, the drop-ins, and overrides. [IO]"""

import argparse
import os
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Self

from storage_model.errors import UserError
from storage_model.process.locations import default_state_dir, is_witness_dir
from target.configuration.config import ArrayConfig, assign_default_files, parse_document, parse_toml
from target.configuration.device_profiles.files import attach_device_profile
from target.configuration.drop_ins import label_drop_in_keys, merge_drop_ins
from target.configuration.lun_history import assign_numbers
from target.configuration.options import apply_options
from target.configuration.schema import Document, write_table
from target.configuration.volume_files import load_volume_option
from target.state.drop_in_store import DropInStore
from target.state.metadata_store import check_state_format


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigSource:
    """The inputs from which an array builds its configuration, at its start and for each reload."""

    config_file: str | None = None
    state_dir: str | None = None
    volumes: Sequence[str] = ()
    """The values of ``--volume``, instead of a file."""
    omits_file_rules: bool = False
    """True if ``override`` replaces the access rules of the file."""
    override: Callable[[ArrayConfig], ArrayConfig] = lambda config: config
    """A function that applies the settings that take precedence over all files. It may raise UserError."""

    @classmethod
    def from_options(cls, options: argparse.Namespace) -> Self:
        """Return the source for the parsed options of ``pairvol serve``. Raises UserError."""
        if options.config and options.volume:
            raise UserError(
                "--volume: volumes come from the file when --config is given", fix="omit one of the two options"
            )
        return cls(
            config_file=options.config,
            state_dir=options.state_dir,
            volumes=options.volume or (),
            omits_file_rules=bool(options.access),
            override=partial(apply_options, options=vars(options)),
        )

    def build(self, file: Document | None = None, drop_ins: Mapping[str, Document] | None = None) -> ArrayConfig:
        """Return the configuration, with ``drop_ins`` merged over ``file``. By default, both are read.

        Raises UserError.
        """
        document = self.read_file() if file is None else deepcopy(file)
        return self.override(self._merge_files(document, drop_ins))

    def _merge_files(self, document: Document, drop_ins: Mapping[str, Document] | None) -> ArrayConfig:
        """Parse the drop-ins merged over ``--config`` or ``--volume``."""
        state_dir = self._find_state_dir(document)
        if drop_ins is None and state_dir is not None:
            check_state_format(Path(state_dir))
            drop_ins = DropInStore(Path(state_dir)).read_all()
        drop_ins = drop_ins or {}
        source = self.config_file or f"{state_dir}/config.d"
        if self.volumes:
            config = self._parse_volumes(state_dir)
            if not drop_ins:
                return config
            document["volumes"] = [write_table(volume) for volume in config.volumes]
        elif not (self.config_file or drop_ins):  # a blank array would report that it is healthy
            if state_dir and is_witness_dir(Path(state_dir)):
                raise UserError(
                    f"{state_dir} belongs to a witness", fix=f"start it with pairvol witness serve -a {state_dir}"
                )
            raise UserError(
                f"nothing to serve: give --volume SIZE or --config FILE, or set up {state_dir} with pairvol init or"
                " pairvol join (see --help)"
            )
        if self.omits_file_rules:
            document.pop("access", None)
        if state_dir is not None and isinstance(document.get("array"), dict):
            document["array"]["state_dir"] = state_dir = os.path.abspath(state_dir)
            document = merge_drop_ins(document, drop_ins, state_dir)
            history = DropInStore(Path(state_dir)).read_lun_history()
            document["volumes"] = assign_numbers(document.get("volumes", []), history)
        credentials = os.environ.get("CREDENTIALS_DIRECTORY")
        labels = label_drop_in_keys(drop_ins, state_dir or "")
        config = parse_document(document, source, os.path.abspath(credentials) if credentials else None, labels)
        return replace(config, volumes=tuple(map(attach_device_profile, config.volumes)))

    def read_file(self) -> Document:
        """Return the parsed ``config_file``, or an empty configuration. Raises UserError."""
        if not (name := self.config_file):
            return {"array": {}}
        try:
            return parse_toml(Path(name).read_text(encoding="utf-8"), name)
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "not UTF-8"
            raise UserError(
                f"{name}: {reason}", fix="give --config a TOML file, as pairvol config example prints"
            ) from None

    def _find_state_dir(self, document: Document) -> str | None:
        if self.state_dir or self.volumes:
            return os.path.abspath(self.state_dir) if self.state_dir else None
        if not self.config_file:
            return str(default_state_dir())
        match document:
            case {"array": {"state_dir": str(state_dir)}}:
                return str(Path(self.config_file).parent / state_dir)
        return None

    def _parse_volumes(self, state_dir: str | None) -> ArrayConfig:
        volumes = tuple(load_volume_option(text, lun) for lun, text in enumerate(self.volumes))
        names: set[str] = set()
        for volume in volumes:
            if volume.name in names:
                raise UserError(f"--volume: name={volume.name} is used twice", fix="give each volume its own name")
            names.add(volume.name)
        return assign_default_files(ArrayConfig(state_dir=state_dir, volumes=volumes))
