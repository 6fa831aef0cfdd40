"""The commands ``witness set`` and ``witness remove``, which change the witness of both arrays. [IO]

The commands only test the settings and put them into the catalog. ``target.replication.witness.registers`` makes the
change itself safe, also while only one site has applied it.
"""

import asyncio
import secrets
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.secret import check_new_secret
from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter
from target.api.commands.witness import WITNESS_REMOVE, WITNESS_SET, WitnessResult
from target.api.plan import Loss, LossKind, Plan
from target.catalog.witness import WitnessSettings
from target.configuration.credentials import load_witness
from target.configuration.derivation import derive_witness
from target.configuration.witness import parse_witness
from target.management.commands.catalog_change import changing_catalog
from target.management.commands.link import require_link, wait_until
from target.management.execution.context import Context, PeerUnavailable, Site, handles, require_trusted_link, step
from target.management.reconcile.shared_catalog import WITNESS
from target.replication.replica import failover_state
from target.replication.witness.store import StoreUnreachable

PROTECTION_WAIT_SECONDS = 30.0
_WAITING_FOR_WITNESS = (Protection.WITNESS_UNUSABLE, Protection.WITNESS_UNUSABLE_AT_PEER, Protection.ARBITER_PENDING)


class _TestRequest(Request, frozen=True):
    """A test of a witness: its test key must have the value ``expect``, if given, and is then set to ``write``."""

    settings: WitnessSettings
    write: str
    expect: str | None = None
    is_dry_run: bool = False


@handles(WITNESS_SET)
async def set_witness(context: Context, request: WitnessSettings) -> WitnessResult:
    """Test the witness from both arrays, apply its settings, and wait until the pairs are protected."""
    if request.password is not None:
        check_new_secret(request.password, "the password of the witness")

    peer, _ = require_link(context)
    async with changing_catalog(context, needs_peer=True) as change:
        session = change.peer
        request = request.applied_to(change.catalog.witness)
        assert session is not None
        if (request.private_key or request.password) and not peer.link.is_encrypted:
            raise UserError(
                f"the credentials cannot be sent to {session.site}, because the replication link is not encrypted",
                fix="edit [witness] at both sites and run pairvol config reload, or set up TLS for the link first",
            )

        urls = parse_witness(WITNESS_SET.name, {"endpoints": list(request.endpoints)}).urls
        request = replace(request, endpoints=tuple(urls))
        for site in change.sites:
            await site.run(check_not_hand_written, Request())
        await _test_from_both_sites(context, session, request)

        action = f"make {', '.join(urls)} the witness of both sites"
        pause = "suspend automatic failover until both sites use it"
        old = change.catalog.witness
        is_same = old is not None and replace(old, keep_credentials=request.keep_credentials) == request
        actions = (action, pause) if context.array.config.witness else (action,)
        await context.present(Plan() if is_same else Plan(actions, _list_losses(old, request)))
        await change.commit(lambda catalog: replace(catalog, witness=request), WITNESS)

    def is_settled() -> bool:
        return not any(failover_state.get_protection(replica) in _WAITING_FOR_WITNESS for replica in peer.replicas)

    if not is_settled():
        context.progress("waiting until the volumes with automatic failover are protected again")
    if not await wait_until(is_settled, PROTECTION_WAIT_SECONDS):
        raise UserError(
            "both sites have the new witness, but the pairs are not protected yet", fix="see pairvol health"
        )
    return _observe(context)


def _list_losses(old: WitnessSettings | None, new: WitnessSettings) -> tuple[Loss, ...]:
    def has_tls(settings: WitnessSettings) -> bool:
        return all(url.startswith("https:") for url in settings.endpoints)

    loss = Loss(LossKind.SECURITY, "witness", "the connections to the witness no longer use TLS")
    return (loss,) if old is not None and old.endpoints and has_tls(old) and not has_tls(new) else ()


async def _test_from_both_sites(context: Context, peer: Site, settings: WitnessSettings) -> None:
    """Raise UserError unless the peer reads the value that this site writes to a test key."""
    first = _TestRequest(settings, secrets.token_hex(16), is_dry_run=context.is_dry_run)
    try:
        failed = await context.run(test, first)
        failed += await peer.run(test, replace(first, write=secrets.token_hex(16), expect=first.write))
    except PeerUnavailable:
        raise
    except UserError as error:
        raise error.followed_by("nothing was changed") from None

    for line in failed:
        context.note(f"warning: {line}")
    context.progress("both sites reach the same witness")


@handles(WITNESS_REMOVE)
async def remove_witness(context: Context, request: Request) -> WitnessResult:
    """Remove the witness at both arrays, and wait until no pair depends on it for its next tiebreak."""
    peer = context.array.peer
    async with changing_catalog(context, needs_peer=peer is not None) as change:
        plans = [await site.run(plan_removal, request) for site in change.sites]
        plan = sum(plans, Plan())
        await context.present(plan)
        if plan.actions:
            await change.commit(lambda catalog: replace(catalog, witness=None), WITNESS)

    def is_unused() -> bool:
        replicas = () if peer is None else peer.replicas
        return not any(each.is_failover_ready and each.current.arbiter is Arbiter.WITNESS for each in replicas)

    if not await wait_until(is_unused, PROTECTION_WAIT_SECONDS):
        raise UserError("the witness is removed, but a pair still names it as its arbiter", fix="see pairvol health")
    return _observe(context)


@step("witness.plan_removal", is_read_only=True)
async def plan_removal(context: Context, request: Request) -> Plan:
    """Return this array's part of ``witness remove``. Raises UserError if a command cannot remove its witness."""
    config = context.reloader.config
    if config.witness is None:
        return Plan()
    await context.run(check_not_hand_written, request)
    groups = ", ".join(sorted({pair.group for pair in config.pairs if pair.needs_arbiter}))
    loss = Loss(LossKind.REDUNDANCY, "witness", f"{groups} would no longer fail over automatically")
    return Plan((f"remove the witness and its credentials at {context.site}",), (loss,) if groups else ())


@step("witness.check", is_read_only=True)
async def check_not_hand_written(context: Context, request: Request) -> None:
    """Raise UserError if this array's file has a witness, which no command changes."""
    if "witness" in context.reloader.sources.file:
        problem = f"[witness] is in {context.reloader.config.source}"
        raise UserError(problem, fix="change or remove it there, and run pairvol config reload")


@step("witness.test", is_read_only=True)
async def test(context: Context, request: _TestRequest) -> list[str]:
    """Read and write a test key at the witness. Return a line for each endpoint that fails.

    Raises UserError if no endpoint works, if the key has another value, or if the endpoints are not one cluster.
    """
    require_trusted_link(context.array)  # the request makes the array connect to any address
    config = context.array.config
    peer, link = require_link(context)
    if (witness := derive_witness(request.settings)) is None:
        raise UserError("witness set: no endpoint is given", fix="to have no witness, run pairvol witness remove")
    witness.check()

    client = await asyncio.to_thread(load_witness, witness, link.peer.host)
    key = f"pairvol/test/{'-'.join(sorted((config.serial, link.peer_serial)))}"

    try:
        found = await client.read(key)
        # The site that tests second expects the random value that the first site has written.
        if request.expect not in (None, found):
            raise UserError(
                f"the endpoints lead to another etcd cluster than at {context.array.sites.peer}",
                fix="use addresses of one cluster",
            )

        await client.compare_and_swap(key, found, request.write)
        for url, value in (await client.read_at_each_endpoint(key)).items():
            if value != request.write:
                raise UserError(
                    f"{url} belongs to another etcd cluster than the rest", fix="list the members of only one"
                )

        # The operator is setting up the witness again, so stop reporting its past records with a bad signature.
        if not request.is_dry_run:
            peer.witness.clear_report()
        return [
            f"{config.site_name} cannot use {url}: {error}" for url, error in client.endpoint_errors.items() if error
        ]
    except StoreUnreachable as error:
        raise UserError(
            f"the witness cannot be used: {error}",
            fix="check that it is running, and that both sites reach it at that address",
        ) from None
    finally:
        await client.close()


def _observe(context: Context) -> WitnessResult:
    peer = context.array.peer
    sites = context.array.sites
    replicas = () if peer is None else peer.replicas
    protections = {replica.identity.name: failover_state.get_protection(replica) for replica in replicas}
    without_problem = Protection.NONE, Protection.PROTECTED
    return WitnessResult(
        tuple(sorted(context.array.remote.witness.endpoints)),
        tuple(name for name, each in protections.items() if each is Protection.PROTECTED),
        {name: each.describe(sites.peer) for name, each in protections.items() if each not in without_problem},
    )
