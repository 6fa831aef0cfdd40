"""The commands ``pairvol init``, ``pairvol join`` and ``pairvol site token``. [IO]

Each can be repeated after a crash. The site record is the commit point: a directory without it belongs to no site.
"""

import asyncio
import secrets
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.address import ISCSI_PORT, Address, is_loopback
from storage_model.options.token import JoinToken
from storage_model.process.locations import SECRETS_DIRECTORY, SITE_RECORD_FILE, is_witness_dir
from storage_model.shell import format_command
from target.api.plan import Consent, Loss, Plan
from target.api.prompt import confirm_plan
from target.api.protocol import JsonObject
from target.catalog.witness import WitnessSettings
from target.configuration.array_identity import generate_serial
from target.configuration.derivation import WEB_PASSWORD
from target.configuration.site_record import DefaultStore, Setup
from target.management.reconcile.stores import list_overwrite_losses, probe_file_data
from target.management.setup.default_store import check_default_store
from target.management.setup.exchange import IssuerUnavailable, JoinReply, record_joined, redeem
from target.management.setup.options import LINK_PORT
from target.management.setup.site_directory import (
    JOINS_FILE,
    SiteDirectory,
    check_can_listen,
    digest,
    find_shared_target_name,
    name_target,
)
from target.replication.link.tls import generate_certificate
from target.state.stored_format import check_is_current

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
    listen: Address | None = None
    """The local address behind NAT. Its port is 0, unless that of the link or the vault is translated too."""
    default_store: DefaultStore | None = None


class PlannedSite:
    """The planned settings of the site in ``directory``. The constructor raises UserError if they cannot be applied.

    ``serial`` is that of the token, or None for ``init``.
    """

    def __init__(self, directory: SiteDirectory, options: SiteOptions, serial: str | None, *, is_stopped: bool) -> None:
        self.directory = directory
        self.is_stopped = is_stopped
        self.stored = directory.load_record()
        self.joins = directory.load_joins()
        self._check_owner(options.name, serial)

        self.setup = self._plan_setup(options, serial)
        self.record = replace(
            self.stored,
            setup=self.setup,
            web_address=options.http or self.stored.web_address,
            default_store=options.default_store or self.stored.default_store,
        )
        self.is_changed = self.record != self.stored

        # While an array runs, it alone may change the site record.
        if not is_stopped and self.is_changed:
            problem = f"an array is running on {directory.state_dir}"
            if self.setup != self.stored.setup:
                raise UserError(problem, fix="stop it to change its name or addresses")
            option = "--store" if self.record.default_store != self.stored.default_store else "--http"
            raise UserError(
                f"{problem} with another {option}",
                fix=format_command("omit it, or use pairvol site set {:option}", option),
            )

        if self.setup.localize(self.setup.portals[0]) == self.setup.local_link_address:
            port = self.setup.local_link_address.port
            raise UserError(f"iSCSI and the link cannot share port {port}", fix="choose another with --link-port")
        check_can_listen(options.host, self.setup.listen_host)

    def _check_owner(self, name: str, serial: str | None) -> None:
        """Refuse the directory of another site. ``serial`` is that of the join token, or None for ``init``."""
        path = self.directory.state_dir
        fix = "choose an empty directory with --state-dir"
        if (old := self.stored.setup) is None:
            if is_witness_dir(path):
                raise UserError(f"{path} belongs to a witness", fix=fix)
            if (path / "metadata.sqlite").exists() or not self.is_stopped:
                raise UserError(f"{path} belongs to an array that pairvol init or join did not set up", fix=fix)
            return

        # A join that has not completed may be repeated under another name.
        may_rename = serial and self.joins.pending_token and old.peer is None
        if old.site != name and not may_rename:
            if old.peer is None:
                fix += f", or, if {old.site} was a typing error and has no volumes, delete this one"
            raise UserError(f"{path} belongs to site {old.site}", fix=fix)

        is_joiner = bool(self.joins.pending_token or self.joins.joined_with)
        if serial is None and is_joiner and old.peer is None:
            raise UserError(f"{path} belongs to site {old.site}, which is joining another site", fix=fix)
        if serial not in (None, old.serial):
            raise UserError(f"{path} belongs to a site {old.site} that this token is not for", fix=fix)

    def _plan_setup(self, options: SiteOptions, serial: str | None) -> Setup:
        """Return the stored setup, or the default for a new site, with ``options`` applied. Raises UserError."""
        old = self.stored.setup or _make_default_setup(options, serial or _generate_first_serial())
        target_name = find_shared_target_name(old) if options.target_name is None else options.target_name
        listen = options.listen or Address(old.listen_host, old.listen_port)
        new = replace(
            old,
            site=options.name,
            iqn=target_name or name_target(options.name, old.serial),
            portals=(Address(options.host, options.iscsi_port or old.portals[0].port),),
            link_address=Address(options.host, options.link_port or old.link_address.port),
            listen_host=listen.host,
            listen_port=listen.port,
        )

        if old.peer is None:
            return new
        _check_joined_site_is_unchanged(old, new)
        return replace(new, portals=old.portals)  # site set may have changed them

    def save(self) -> None:
        """Write the site's own settings. An array can start afterwards, and admits no host."""
        self.directory.provide_web_password(self.record.web_address)
        self.directory.save_joins(self.joins)
        self.directory.save_record(self.record)

    def discard(self) -> None:
        """Undo :meth:`save` in a directory that had no site."""
        for name in (SITE_RECORD_FILE, JOINS_FILE, WEB_PASSWORD):
            self.directory.write_secret(name, None)
        with suppress(OSError):
            (self.directory.state_dir / SECRETS_DIRECTORY).rmdir()

    def describe(self, **more: object) -> JsonObject:
        """Return the result of ``init`` or ``join``, with the command's own fields ``more``."""
        state_dir = self.directory.state_dir
        web = self.record.web_address
        has_password = web is not None and not is_loopback(web.host)
        witness = self.directory.load_catalog().catalog.witness

        return {
            "site": self.setup.site,
            "serial": self.setup.serial,
            "iqn": self.setup.iqn,
            "state_dir": str(state_dir),
            "store": self.record.default_store.describe(),
            "portal": str(self.setup.portals[0]),
            "link": str(self.setup.link_address),
            "http": web and str(web),
            "http_password_file": str(state_dir / SECRETS_DIRECTORY / WEB_PASSWORD) if has_password else None,
            "witness": [] if witness is None else list(witness.endpoints),
            "is_running": not self.is_stopped,
            "is_changed": self.is_changed,
            **more,
        }


def _generate_first_serial() -> str:
    """Return an even serial number. The second site gets the next one."""
    return str(int(generate_serial()) & ~1)


def _make_default_setup(options: SiteOptions, serial: str) -> Setup:
    portal = Address(options.host, ISCSI_PORT)
    link_address = Address(options.host, LINK_PORT)

    # The serial number is random, so installations differ. Unlike a hyphen, the dot cannot match name_target.
    iqn = f"iqn.2026-11.org.pairvol:disks.{serial}"
    return Setup(options.name, serial, iqn, (portal,), link_address, generate_certificate(serial))


def _check_joined_site_is_unchanged(old: Setup, new: Setup) -> None:
    """Raise UserError if a repeated command would change a setting on which hosts or the peer depend."""
    if new.portals[0].port != old.portals[0].port:
        raise UserError(f"{old.site} serves hosts at {old.portals[0]}", fix="see pairvol site set --portal")
    if new.iqn != old.iqn:
        problem = f"{old.site} has the target name {old.iqn}, which cannot change any more"
        raise UserError(problem, fix="omit --target-name")
    if new.link_address != old.link_address:
        problem = f"{old.site} has its link at {old.link_address}"
        raise UserError(problem, fix="to change that, start its array, and run pairvol site set --link-address")


def check_options(state_dir: Path, options: SiteOptions) -> None:
    """Raise UserError for the mistakes that are evident before the state directory is created."""
    if not state_dir.exists():  # otherwise it may have the local address
        check_can_listen(options.host, "" if options.listen is None else options.listen.host)
    if options.default_store is not None:
        check_default_store(options.default_store)


def init(state_dir: Path, options: SiteOptions, witness: WitnessSettings | None = None) -> JsonObject:
    """Set up the first site, and issue a token unless a second site has joined. Raises UserError."""
    check_options(state_dir, options)
    directory = SiteDirectory(state_dir)
    with directory.try_lock() as is_stopped:
        site = PlannedSite(directory, options, None, is_stopped=is_stopped)
        if witness is not None:
            _set_witness(site, witness)
        if is_stopped:
            site.save()
        if site.setup.peer is not None:
            return site.describe(peer_site=site.setup.peer.site, token=None, expires_at=None)
        return site.describe(peer_site=None, **issue_token(state_dir))


def _set_witness(site: PlannedSite, witness: WitnessSettings) -> None:
    version = site.directory.load_catalog()
    if version.catalog.witness == witness:
        return
    if site.setup.peer is not None or not site.is_stopped:
        fix = "stop the array first" if site.setup.peer is None else "run pairvol witness set"
        raise UserError(f"{site.setup.site} has other witness settings", fix=f"to change them, {fix}")
    site.is_changed = True
    catalog = replace(version.catalog, witness=witness)
    site.directory.save_catalog(version.commit(catalog, secrets.token_hex(6), time.time()))


def issue_token(state_dir: Path) -> JsonObject:
    """Issue a token for the second site. Earlier tokens stay valid until one is used. Raises UserError."""
    check_is_current(state_dir)
    directory = SiteDirectory(state_dir)
    setup = directory.load_record().setup
    if setup is not None and setup.peer is not None:
        peer = setup.peer.site
        raise UserError(
            f"{peer} has already joined", fix=format_command("if that site is lost, run pairvol site replace {}", peer)
        )
    if setup is None or directory.load_joins().pending_token:
        raise UserError(f"{state_dir} has no first site", fix="run pairvol site token where you ran pairvol init")
    token = directory.issue_token(setup)
    return {"token": token.encode(), "expires_at": token.expires_at}


async def join(
    state_dir: Path, options: SiteOptions, token: JoinToken, files: dict[str, str], consent: Consent | None = None
) -> JsonObject:
    """Set up the second site, or the replacement of a lost site.

    The issuer is the site that has created ``token``. If it is unavailable, the token is stored, and this site's array
    completes the join later. ``files`` has backing stores by volume name; overwriting data in them needs ``consent``.
    Raises UserError; a refused token changes nothing.
    """
    if options.name == token.issuer:
        raise UserError(f"{token.issuer} is the site that issued the token", fix="give this site another name")
    await asyncio.to_thread(check_options, state_dir, options)

    directory = SiteDirectory(state_dir)
    with directory.try_lock() as is_stopped:  # a running array holds this lock
        site = PlannedSite(
            directory, replace(options, target_name=token.target_name), token.serial, is_stopped=is_stopped
        )
        if site.setup.link_address == token.address:
            raise UserError(
                f"{token.issuer} has its link at {token.address}", fix="choose another --address or --link-port"
            )

        # The site has joined before.
        if site.setup.peer is not None and not site.joins.pending_token:
            await _confirm_membership(site, token)
            reason = _explain_unused_replacement(site, token, options.name)
            return site.describe(peer_site=token.issuer, status="unchanged", reason=reason, volumes=[])

        await _confirm_overwriting(site, files, consent or Consent())
        site.is_changed = True
        site.joins = replace(site.joins, pending_token=token.encode(), files=files or site.joins.files)
        try:
            reply = await _redeem_with_stored_key(site, token)
        except IssuerUnavailable as error:
            _pass_join_to_array(site)
            return site.describe(peer_site=token.issuer, status="pending", reason=str(error), volumes=[])

        # The issuer has accepted. A running array stores the result itself, by redeeming the token again.
        if is_stopped:
            stores = await reply.choose_stores(site.record, state_dir, site.joins.files)
            directory.save_catalog(directory.load_catalog().merge(reply.catalog))
            site.record = reply.apply_to(site.record, token, stores)
            site.save()
            record_joined(directory, token)
        else:
            _pass_join_to_array(site)
            await _wait_for_array(directory)
        return site.describe(peer_site=token.issuer, status="joined", reason=None, volumes=list(reply.volumes))


async def _confirm_overwriting(site: PlannedSite, files: dict[str, str], consent: Consent) -> None:
    unconfirmed = [path for path in files.values() if path not in site.joins.files.values()]
    losses: tuple[Loss, ...] = ()
    for path in unconfirmed:
        losses += list_overwrite_losses(await probe_file_data(Path(path), 512), path)
    confirm_plan(Plan(losses=losses), consent)


async def _redeem_with_stored_key(site: PlannedSite, token: JoinToken) -> JoinReply:
    """Redeem the token. The key is durable before the issuer learns of it, so that a crash does not spend the token."""
    is_new = site.stored.setup is None
    if is_new:
        site.save()
    try:
        return await redeem(token, site.setup, site.joins)
    except UserError:
        if is_new:
            site.discard()
        raise


async def _confirm_membership(site: PlannedSite, token: JoinToken) -> None:
    """Raise UserError unless a site that has joined before is still the issuer's peer."""
    if site.joins.joined_with != digest(token.secret):
        try:
            await redeem(token, site.setup, replace(site.joins, files={}, joined_with=site.joins.joined_with or "init"))
        except IssuerUnavailable as error:
            raise UserError(str(error), fix="then repeat the command") from None
    if site.is_stopped:
        site.save()


def _explain_unused_replacement(site: PlannedSite, token: JoinToken, name: str) -> str | None:
    """Return what has happened if a replacement token was given to the site that it was meant to replace."""
    if not token.is_replacement or site.joins.joined_with == digest(token.secret):
        return None
    command = format_command("pairvol site replace {}", name)
    return (
        f"This directory has the existing state of {name}, so nothing was replaced, and the token is used up. If"
        f" its array starts, it resyncs with {token.issuer} as after any outage. To replace it instead, run"
        f" {command} at {token.issuer} again, and join with an empty --state-dir."
    )


def _pass_join_to_array(site: PlannedSite) -> None:
    """Store the token for the array. If that is running, it alone may change the site record."""
    if site.is_stopped:
        site.save()
    elif site.directory.load_joins().pending_token:  # unless it has just joined
        site.directory.save_joins(site.joins)


async def _wait_for_array(directory: SiteDirectory) -> None:
    for _ in range(int(ARRAY_JOIN_TIMEOUT_SECONDS / _POLL_SECONDS)):
        if not directory.load_joins().pending_token:
            return
        await asyncio.sleep(_POLL_SECONDS)
    raise UserError("the token is valid, but the running array has not completed the join", fix="see its log")
