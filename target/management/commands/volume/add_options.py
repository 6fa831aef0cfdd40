"""The options of ``volume add``, and their conversion to the settings of a volume. [IO]"""

import os
from dataclasses import replace

from storage_model.disk_identity import DiskIdentity, parse_wwid
from storage_model.errors import UserError
from target.api.commands.volumes import VolumeAddRequest
from target.catalog.settings import Mode, VolumeSettings
from target.configuration.pairs import describe_settings
from target.configuration.schema import Document, Origin, read_table
from target.configuration.volumes import MAX_LUN, VolumeConfig, check_name, parse_volume_size
from target.management.commands.volume.grouping import apply_request, choose_mode
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context

STORE_KEYS = ("file", "nbd", "rbd", "ceph_conf", "ceph_user")
_VOLUME_KEYS = (*STORE_KEYS, "block", "physical", "write_protected", "quorum")
"""The fields of the request that are also keys of ``[[volumes]]``, whose parser validates them."""
OPTION_NAMES = {key: f"--{key.replace('_', '-')}" for key in _VOLUME_KEYS}


def parse_volume(request: VolumeAddRequest) -> VolumeConfig:
    """Return the request as a ``[[volumes]]`` section, with a placeholder for a default file. Raises UserError."""
    keys = {key: value for key in _VOLUME_KEYS if (value := getattr(request, key)) is not None}
    values: Document = {"name": check_name(request.name, "volume name"), **keys}
    if request.full:
        values["provisioning"] = "full"
    if request.size is not None:
        values["size"] = str(parse_volume_size(request.size, "size", "--{key} {value}"))

    stores = [OPTION_NAMES[key] for key in ("file", "nbd", "rbd") if key in keys]
    paths = [path for path in (request.file, request.ceph_conf) if path is not None]
    if len(stores) > 1:
        raise UserError(f"{' and '.join(stores)} are different backing stores; give only one", fix="")
    if not all(map(os.path.isabs, paths)):
        raise UserError("--file and --ceph-conf must be absolute paths", fix="")
    if request.write_protected and not stores:
        problem = "--write-protected requires --file, --nbd or --rbd; add one, such as --file /srv/disk.img"
        raise UserError(problem, fix="")

    if not stores:
        values["file"] = f"{request.name}.img"
    return read_table(VolumeConfig, values, Origin(option_names=OPTION_NAMES))


def parse_settings(context: Context, request: VolumeAddRequest, wanted: VolumeConfig) -> VolumeSettings:
    """Return the settings for both sites, with 0 for a LUN or a size that is not given. Raises UserError."""
    mode = choose_mode(context, request)
    lun = request.lun
    identity = parse_identity(request)
    if request.quorum and context.array.peer is None:
        raise UserError(
            "--quorum requires two sites; add the second with the pairvol join command that pairvol site token prints,"
            " or omit the option",
            fix="",
        )
    if lun is not None and not 0 <= lun <= MAX_LUN:
        raise UserError(f"--lun {lun} must be 0 to {MAX_LUN}", fix="")
    if identity is not None and request.file is None:
        raise UserError(
            f"{name_identity(request)} requires --file, which has the disk's data; add it, such as"
            " --file /srv/disk.img",
            fix="",
        )

    if request.quorum and wanted.pairing_obstacle:
        problem = f"volume {request.name} cannot be a quorum disk: it {wanted.pairing_obstacle}"
        raise UserError(problem, fix="omit that option, or --quorum")
    if mode is not Mode.LOCAL and wanted.pairing_obstacle:
        problem = f"volume {request.name} cannot be replicated: it {wanted.pairing_obstacle}"
        if wanted.write_protected:
            raise UserError(problem, fix="in place of --write-protected, give its hosts pairvol host add --read-only")
        raise UserError(problem, fix="replicate a volume without that setting, or keep this one with --local")

    group = _choose_group(context, request)
    settings = describe_settings(wanted, None, wanted.size_bytes or 0)
    settings = replace(settings, lun=lun or 0, mode=mode, group=group)
    if (existing := open_volume(context, request.name).config) is not None:
        settings = replace(settings, tuning=existing.tuning)
    return apply_request(context, request.name, settings, request)


def parse_identity(request: VolumeAddRequest) -> DiskIdentity | None:
    """Return the identity from ``--identity`` or ``--wwid``, if any. Raises UserError."""
    if request.identity is None:
        return None if request.wwid is None else parse_wwid(request.wwid)
    if request.wwid is not None:
        raise UserError("--identity already has the WWID", fix="omit --wwid")

    identity = DiskIdentity.decode(request.identity)
    if identity is None or not identity.is_usable:
        raise UserError("--identity: the disk's identifiers are missing or too long", fix="use --wwid instead")
    return identity


def name_identity(request: VolumeAddRequest) -> str:
    return "--wwid" if request.identity is None else "--identity"


def _choose_group(context: Context, request: VolumeAddRequest) -> str:
    """Return the requested group, or else that of the existing volume, or else the default. Raises UserError."""
    if request.group is not None:
        return check_name(request.group, "--group")
    existing = context.array.volumes.groups.members.get(request.name)
    if existing is not None and existing.mode is Mode.LOCAL and existing.group:
        return existing.group
    return "" if choose_mode(context, request) is Mode.LOCAL else request.name
