"""The commands ``pairvol init``, ``pairvol join`` and ``pairvol site token``. [IO]

Each can be repeated after a crash. ``site.toml`` is the commit point: a directory without it belongs to no site.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from storage_model.backup.periods import parse_retention
from storage_model.errors import UserError
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.options.address import ISCSI_PORT, Address, split_address
from storage_model.options.token import JoinToken
from storage_model.process.locations import is_witness_dir
from storage_model.protocol.management import JsonObject
from target.configuration.array_identity import generate_serial
from target.configuration.schema import Document
from target.management.reconcile.site_volume import probe_file_data
from target.management.setup.bundle import Bundle
from target.management.setup.exchange import IssuerUnavailable, record_joined, redeem
from target.management.setup.options import LINK_PORT, VAULT_PORT
from target.management.setup.site_directory import (
    ADMIN_SECRET,
    CERTIFICATE,
    PEER_CERTIFICATE,
    PRIVATE_KEY,
    WEB_PASSWORD,
    SetupRecord,
    SiteDirectory,
    admin_document,
    check_is_local,
    digest,
    find_shared_target_name,
    generate_secret,
    portal_of,
    site_document,
)
from target.management.setup.vault_settings import set_up_vault
from target.state.drop_in_store import SECRETS_DIRECTORY

ARRAY_JOIN_TIMEOUT_SECONDS = 60.0
_POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class SiteOptions:
    """The options of ``init`` and ``join``. None selects the directory's current setting, or else the default."""

    name: str
    host: str
    iscsi_port: int | None = None
    link_port: int | None = None
    http: Address | None = None
    target_name: str | None = None


class _Site:
    """The planned settings of the site in ``directory``. The constructor raises UserError if they cannot be applied."""

    def __init__(self, directory: SiteDirectory, options: SiteOptions, serial: str | None, *, is_stopped: bool) -> None:
        self.directory, self.is_stopped = directory, is_stopped
        self.drop_ins, self.record = directory.read_all(), directory.load_record()
        old, self.link = self.drop_ins.get("site"), self.drop_ins.get("link", {}).get("remote_copy")
        self._check_owner(old, options.name, serial)
        self.serial: str = old["array"]["serial"] if old else serial or str(int(generate_serial()) & ~1)
        old_listen = self.link["listen"] if self.link else self.record.listen
        self.listen = Address(options.host, options.link_port or _port_of(old and old_listen, LINK_PORT))
        portal = Address(options.host, options.iscsi_port or _port_of(old and portal_of(old), ISCSI_PORT))
        http = options.http or (split_address(old["http"]["listen"]) if old and "http" in old else None)
        old_target = find_shared_target_name(old) if old else ""
        target = old_target if options.target_name is None else options.target_name
        self.document = site_document(options.name, self.serial, portal, http, target)
        if old and self.link and not self.record.pending_token:  # site set may have changed the portals
            if options.iscsi_port not in (None, split_address(portal_of(old)).port):
                raise UserError(f"{options.name} serves hosts at {portal_of(old)}", fix="see pairvol site set --portal")
            if target != old_target:
                raise UserError(
                    f"{options.name} has the target name {old['array']['iqn']}, which cannot change any more",
                    fix="omit --target-name",
                )
            self.document = old | {key: value for key, value in self.document.items() if key == "http"}
        if self.link and str(self.listen) != old_listen:
            raise UserError(
                f"{options.name} has its link at {old_listen}",
                fix="to change that, run pairvol site set --link-address",
            )
        if not is_stopped and (self.document != old or str(self.listen) != old_listen):
            raise UserError(
                f"an array is running on {directory.state_dir}", fix="stop it to change its name or addresses"
            )
        if portal == self.listen:
            raise UserError(
                f"iSCSI and the link cannot share port {portal.port}", fix="choose another with --link-port"
            )
        check_is_local(options.host)
        self.record = replace(self.record, listen=str(self.listen))

    def _check_owner(self, old: Document | None, name: str, serial: str | None) -> None:
        """Refuse the directory of another site. ``serial`` is that of the token, or None for ``init``."""
        path, fix = self.directory.state_dir, "choose an empty directory with --state-dir"
        if old is None:
            if is_witness_dir(path):
                raise UserError(f"{path} belongs to a witness", fix=fix)
            if (path / "metadata.sqlite").exists() or not self.is_stopped:
                raise UserError(f"{path} belongs to an array that pairvol init or join did not set up", fix=fix)
            return
        site, is_joiner = old["array"]["site"], bool(self.record.pending_token or self.record.joined_with)
        if site != name and not (serial and self.record.pending_token and not self.link):
            if not self.link:
                fix += f", or, if {site} was a typing error and has no volumes, delete this one"
            raise UserError(f"{path} belongs to site {site}", fix=fix)
        if serial is None and is_joiner and not self.link:
            raise UserError(f"{path} belongs to site {site}, which is joining another site", fix=fix)
        if serial not in (None, old["array"]["serial"]):
            raise UserError(f"{path} belongs to a site {site} that this token is not for", fix=fix)

    def save(self) -> None:
        """Write the site's own settings. An array can start afterwards, and lets only the administrator log in."""
        for name in (ADMIN_SECRET, *([WEB_PASSWORD] if "token_file" in self.document.get("http", {}) else [])):
            if self.directory.read_secret(name) is None:
                self.directory.write_secret(name, generate_secret().encode())
        self.directory.save_record(self.record)
        self.directory.write({"admin": self.drop_ins.get("admin", admin_document()), "site": self.document})

    def describe(self, **more: object) -> JsonObject:
        array, http = self.document["array"], self.document.get("http", {})
        return {
            **{key: array[key] for key in ("site", "serial", "iqn")},
            "state_dir": str(self.directory.state_dir),
            "portal": portal_of(self.document),
            "link": str(self.listen),
            "http": http.get("listen"),
            "http_password_file": str(self.directory.state_dir / http["token_file"]) if "token_file" in http else None,
            "witness": self.directory.read_all().get("witness", {}).get("witness", {}).get("endpoints", []),
            "is_running": not self.is_stopped,
            **more,
        }


def init(state_dir: Path, options: SiteOptions, witness: Bundle) -> JsonObject:
    """Set up the first site, and issue a token unless a second site has joined. Raises UserError."""
    directory = SiteDirectory(state_dir)
    check_is_local(options.host)  # before the directory is created
    with directory.try_lock() as is_stopped:
        site = _Site(directory, options, None, is_stopped=is_stopped)
        if site.link or not is_stopped:
            _check_witness_unchanged(site, witness)
        else:
            _store(directory, witness)
        if site.link is None and directory.load_certificate(site.serial) is None:
            directory.create_certificate(site.serial)
        if is_stopped:
            site.save()
        if site.link is not None:
            return site.describe(peer_site=site.link["peer_site"], token=None, expires_at=None)
        return site.describe(peer_site=None, **issue_token(state_dir))


def init_vault(state_dir: Path, options: SiteOptions, port: int | None, keep: str | None) -> JsonObject:
    """Set up a site that receives backups, and return its settings with its token. Raises UserError."""
    directory = SiteDirectory(state_dir)
    if keep is not None:
        parse_retention(keep, "--keep")
    check_is_local(options.host)
    with directory.try_lock() as is_stopped:
        site = _Site(directory, options, None, is_stopped=is_stopped)
        if (port or VAULT_PORT) in (site.listen.port, split_address(portal_of(site.document)).port):
            raise UserError(f"the site already uses port {port or VAULT_PORT}", fix="choose another --vault-port")
        token = (settings := set_up_vault(directory, options.host, port, keep, is_stopped=is_stopped)).token
        if site.link is None and directory.load_certificate(site.serial) is None:
            directory.create_certificate(site.serial)
        if is_stopped:
            site.save()
        return site.describe(peer_site=None, vault=str(token.address), keep=settings.keep, vault_token=token.encode())


def issue_token(state_dir: Path) -> JsonObject:
    """Issue a token for the second site. Earlier tokens stay valid until one is used. Raises UserError."""
    directory = SiteDirectory(state_dir)
    drop_ins, record = directory.read_all(), directory.load_record()
    site = drop_ins.get("site")
    if site is not None and "link" in drop_ins:
        peer = drop_ins["link"]["remote_copy"]["peer_site"]
        raise UserError(f"{peer} has already joined", fix=f"if that site is lost, run pairvol site replace {peer}")
    own = site and directory.load_certificate(site["array"]["serial"])
    if not site or not own or record.pending_token:
        raise UserError(f"{state_dir} has no first site", fix="run pairvol site token where you ran pairvol init")
    token = directory.issue_token(site, split_address(record.listen), own.certificate)
    return {"token": token.encode(), "expires_at": token.expires_at}


async def join(
    state_dir: Path, options: SiteOptions, token: JoinToken, files: dict[str, str], *, is_forced: bool = False
) -> JsonObject:
    """Set up the second site or a replacement. If the issuer is unavailable, leave the join to the array.

    ``files`` may have data only if ``is_forced``. Raises UserError; a refused token changes nothing.
    """
    if options.name == token.issuer:
        raise UserError(f"{token.issuer} is the site that issued the token", fix="give this site another name")
    directory = SiteDirectory(state_dir)
    check_is_local(options.host)
    with directory.try_lock() as is_stopped:
        site = _Site(directory, replace(options, target_name=token.target_name), token.serial, is_stopped=is_stopped)
        if site.listen == token.address:
            raise UserError(
                f"{token.issuer} has its link at {token.address}", fix="choose another --address or --link-port"
            )
        if site.link and not site.record.pending_token:
            await _confirm_membership(site, token)
            reason = _explain_unused_replacement(site, token, options.name)
            return site.describe(peer_site=token.issuer, status="unchanged", reason=reason, volumes=[])
        unconfirmed = [path for path in files.values() if path not in site.record.files.values()]
        used = [path for path in unconfirmed if await probe_file_data(Path(path), 512)]
        losses = tuple(Loss(LossKind.DATA, f"the data in {path} is overwritten") for path in used)
        Plan(losses=losses).require_confirmation(is_forced=is_forced)
        site.record = replace(site.record, pending_token=token.encode(), files=files or site.record.files)
        try:
            bundle, certificate = await _redeem_with_stored_key(site, token)
        except IssuerUnavailable as error:
            site.save()
            return site.describe(peer_site=token.issuer, status="pending", reason=str(error), volumes=[])
        if is_stopped:
            site.save()
            _store(directory, bundle)
            directory.write_secret(PEER_CERTIFICATE, certificate)
            record_joined(directory, token)
        else:
            await _wait_for_array(site)
        volumes = [volume["name"] for each in bundle.drop_ins.values() for volume in each.get("volumes", ())]
        return site.describe(peer_site=token.issuer, status="joined", reason=None, volumes=volumes)


async def _redeem_with_stored_key(site: _Site, token: JoinToken) -> tuple[Bundle, bytes]:
    """Redeem the token. The key is durable before the issuer learns of it, so that a crash does not spend the token."""
    stored = site.directory.load_certificate(site.serial)
    own = stored or site.directory.create_certificate(site.serial)
    try:
        return await redeem(token, site.document["array"]["site"], own, site.record)
    except UserError:
        if stored is None:
            for name in (CERTIFICATE, PRIVATE_KEY):
                site.directory.write_secret(name, None)
            with suppress(OSError):
                (site.directory.state_dir / SECRETS_DIRECTORY).rmdir()
        raise


async def _confirm_membership(site: _Site, token: JoinToken) -> None:
    """Raise UserError unless a site that has joined before is still the issuer's peer."""
    if site.record.joined_with != digest(token.secret):
        own = site.directory.load_link_certificate(site.link)
        record = replace(site.record, files={}, joined_with=site.record.joined_with or "init")
        try:
            await redeem(token, site.document["array"]["site"], own, record)
        except IssuerUnavailable as error:
            raise UserError(str(error), fix="then repeat the command") from None
    if site.is_stopped:
        site.save()


def _explain_unused_replacement(site: _Site, token: JoinToken, name: str) -> str | None:
    """Return what has happened if a replacement token was given to the site that it was meant to replace."""
    if not token.is_replacement or site.record.joined_with == digest(token.secret):
        return None
    return (
        f"This directory has the existing state of {name}, so nothing was replaced, and the token is used up. If its"
        f" array starts, it resyncs with {token.issuer} as after any outage. To replace it instead, run pairvol site"
        f" replace {name} at {token.issuer} again, and join with an empty --state-dir."
    )


async def _wait_for_array(site: _Site) -> None:
    """Pass the token to the running array, which alone may change its configuration, and wait until it has joined."""
    stored: SetupRecord = site.directory.load_record()
    if stored.pending_token and stored != site.record:
        site.directory.save_record(site.record)
    for _ in range(int(ARRAY_JOIN_TIMEOUT_SECONDS / _POLL_SECONDS)):
        if not site.directory.load_record().pending_token:
            return
        await asyncio.sleep(_POLL_SECONDS)
    raise UserError("the token is valid, but the running array has not completed the join", fix="see its log")


def _store(directory: SiteDirectory, bundle: Bundle) -> None:
    directory.store_secrets(bundle.list_secrets())
    directory.write(bundle.drop_ins)


def _check_witness_unchanged(site: _Site, witness: Bundle) -> None:
    if not witness.drop_ins:
        return
    has_same_files = all(site.directory.read_secret(name) == data for name, data in witness.list_secrets())
    if witness.drop_ins["witness"] != site.drop_ins.get("witness") or not has_same_files:
        fix = "run pairvol witness set" if site.link else "stop the array first"
        raise UserError(f"{site.document['array']['site']} has other witness settings", fix=f"to change them, {fix}")


def _port_of(address: object, default: int) -> int:
    return split_address(address).port if isinstance(address, str) and address else default
