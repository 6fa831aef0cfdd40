"""The commands ``witness set`` and ``witness remove``, which change the witness of both arrays. [IO]

The commands only test and distribute the settings. ``target.replication.witness.registers`` makes the change itself
safe, also if a command is interrupted after one site.
"""

import asyncio
import os
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from storage_model.errors import UserError
from storage_model.management.command import Request
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.management.witness import WITNESS_REMOVE, WITNESS_SET, WitnessResult, WitnessSetRequest
from storage_model.pair.states import Arbiter
from storage_model.pair.tiebreak import Protection
from target.configuration.config import config_document
from target.configuration.credentials import load_witness
from target.configuration.drop_ins import merge_drop_ins
from target.configuration.schema import Document
from target.configuration.witness import parse_witness
from target.management.context import Context, PeerUnavailable, handles, step
from target.management.link import remove_unused_secrets, require_link, wait_until
from target.replication.witness.registers import StoreUnreachable

PROTECTION_WAIT_SECONDS = 30.0
_FILE_SUFFIXES = {"ca": "-ca.crt", "certificate": ".crt", "private_key": ".key", "password": ".password"}
"""The fields that carry the contents of a file. Its configuration key is the name with ``_file`` appended."""
_GENERATED_FILES = re.compile(r"witness(-[0-9a-f]{8})?(-ca\.crt|\.crt|\.key|\.password)")
_WAITING_FOR_WITNESS = (Protection.WITNESS_UNUSABLE, Protection.WITNESS_UNUSABLE_AT_PEER, Protection.ARBITER_PENDING)


class _TestRequest(Request, frozen=True):
    """A test of a witness: its test key must have the value ``expect``, if given, and is then set to ``write``."""

    settings: WitnessSetRequest
    write: str
    expect: str | None = None


@handles(WITNESS_SET)
async def set_witness(context: Context, request: WitnessSetRequest) -> WitnessResult:
    """Test the witness from both arrays, apply its settings, and wait until the pairs are protected."""
    peer, _ = require_link(context)
    async with context.both_sites() as session:
        if (request.private_key or request.password) and not peer.link.is_encrypted:
            raise UserError(
                f"the credentials cannot be sent to {session.site}, because the replication link is not encrypted",
                fix="edit [witness] at both sites and run pairctl reload, or set up TLS for the link first",
            )
        urls = parse_witness(WITNESS_SET.name, {"endpoints": list(request.endpoints)}).urls
        await context.present(Plan((f"test {', '.join(urls)} from both sites, and make it their witness",)))
        nonce = secrets.token_hex(16)
        try:
            failed = await context.run(test, _TestRequest(request, nonce))
            failed += await session.run(test, _TestRequest(request, secrets.token_hex(16), expect=nonce))
        except PeerUnavailable:
            raise
        except UserError as error:
            raise error.followed_by("nothing was changed") from None
        for line in failed:
            context.progress(f"warning: {line}")
        context.progress("both sites reach the same witness")
        async with _storing_files(context, request) as table:  # keeps the previous files, for the undo
            before = context.drop_ins.read("witness")
            await context.apply({"witness": {"witness": table}})
            try:
                await session.run(apply, request)
            except UserError as error:
                if not isinstance(error, PeerUnavailable):
                    await context.apply({"witness": before})
                raise

    def is_settled() -> bool:
        return not any(replica.protection in _WAITING_FOR_WITNESS for replica in peer.replicas)

    if not is_settled():
        context.progress("waiting until the stretched pairs are protected again")
    if not await wait_until(is_settled, PROTECTION_WAIT_SECONDS):
        raise UserError(
            "both sites have the new witness, but the pairs are not protected yet", fix="see pairctl health"
        )
    return _observe(context)


@handles(WITNESS_REMOVE)
async def remove_witness(context: Context, request: Request) -> WitnessResult:
    """Remove the witness at both arrays, and wait until no pair depends on it for its next tiebreak."""
    peer = context.array.peer
    async with context.all_sites() as sites:
        plans = [await site.run(plan_removal, request) for site in sites]
        await context.present(sum(plans, Plan()))
        for site in sites:
            await site.run(remove, request)

    def is_unused() -> bool:
        replicas = () if peer is None else peer.replicas
        return not any(each.is_failover_ready and each.current.arbiter is Arbiter.WITNESS for each in replicas)

    if not await wait_until(is_unused, PROTECTION_WAIT_SECONDS):
        raise UserError("the witness is removed, but a pair still names it as its arbiter", fix="see pairctl health")
    return _observe(context)


@step("witness.plan_removal", is_read_only=True)
async def plan_removal(context: Context, request: Request) -> Plan:
    """Return this array's part of ``witness remove``. Raises UserError if a command cannot remove its witness."""
    config = context.reloader.config
    if config.witness is None:
        return Plan()
    if context.drop_ins.read("witness") is None:
        raise UserError("[witness] is in a hand-written file", fix="remove it there, and run pairctl reload")
    stretched = ", ".join(pair.volume for pair in config.pairs if pair.is_stretched)
    loss = Loss(LossKind.REDUNDANCY, f"{stretched} would no longer fail over automatically")
    return Plan((f"remove the witness and its credentials at {context.site}",), (loss,) if stretched else ())


@step("witness.remove")
async def remove(context: Context, request: Request) -> None:
    """Delete the witness's drop-in and its files."""
    await context.apply({"witness": None})
    await remove_unused_secrets(context, _GENERATED_FILES)
    if context.array.config.witness is not None:
        raise UserError("[witness] of a hand-written file now applies", fix="remove it there, and run pairctl reload")


@step("witness.apply")
async def apply(context: Context, request: WitnessSetRequest) -> None:
    """Make this witness the array's."""
    async with _storing_files(context, request) as table:
        await context.apply({"witness": {"witness": table}})


@step("witness.test")
async def test(context: Context, request: _TestRequest) -> list[str]:
    """Read and write a test key at the witness. Return a line for each endpoint that fails.

    Raises UserError if no endpoint works, if the key has another value, or if the endpoints are not one cluster.
    """
    async with _storing_files(context, request.settings) as table:
        return await _test(context, table, write=request.write, expect=request.expect)


@asynccontextmanager
async def _storing_files(context: Context, settings: WitnessSetRequest) -> AsyncIterator[Document]:
    """Write the files in ``settings``, and yield ``[witness]``. Afterwards, delete the files that are not in use."""
    table, tag = _current_table(context) if settings.keep_credentials else {}, secrets.token_hex(4)
    table["endpoints"] = list(settings.endpoints)
    try:
        if settings.user:
            table["user"] = settings.user
        for name, suffix in _FILE_SUFFIXES.items():
            if (text := getattr(settings, name)) is not None:
                table.pop(f"{name}_env", None)
                table[f"{name}_file"] = await context.drop_ins.write_secret(f"witness-{tag}{suffix}", text.encode())
        yield table
    finally:
        await remove_unused_secrets(context, _GENERATED_FILES)


def _current_table(context: Context) -> Document:
    table: Document = config_document(context.array.config).get("witness", {})
    return {key: os.path.abspath(value) if key.endswith("_file") else value for key, value in table.items()}


async def _test(context: Context, table: Document, *, write: str, expect: str | None) -> list[str]:
    config, (_, link) = context.array.config, require_link(context)
    resolved = merge_drop_ins({}, {"witness": {"witness": table}}, str(context.drop_ins.store.state_dir.absolute()))
    client = await asyncio.to_thread(load_witness, parse_witness("witness set", resolved["witness"]), link.peer.host)
    key = f"pairvol/test/{'-'.join(sorted((config.serial, link.peer_serial)))}"
    try:
        found = await client.read(key)
        if expect not in (None, found):
            raise UserError(
                f"the endpoints lead to another etcd cluster than at {context.array.sites.peer}",
                fix="use addresses of one cluster",
            )
        await client.compare_and_swap(key, found, write)
        for url, value in (await client.read_at_each_endpoint(key)).items():
            if value != write:
                raise UserError(
                    f"{url} belongs to another etcd cluster than the rest", fix="list the members of only one"
                )
        return [
            f"{config.site_name} cannot use {url}: {error}" for url, error in client.endpoint_errors.items() if error
        ]
    except StoreUnreachable as error:
        raise UserError(f"the witness cannot be used: {error}") from None
    finally:
        await client.close()


def _observe(context: Context) -> WitnessResult:
    peer, sites = context.array.peer, context.array.sites
    found = {} if peer is None else {replica.identity.name: replica.protection for replica in peer.replicas}
    without_problem = Protection.NONE, Protection.PROTECTED
    return WitnessResult(
        tuple(sorted(context.array.remote.witness.endpoints)),
        tuple(name for name, each in found.items() if each is Protection.PROTECTED),
        {name: each.describe(sites.peer) for name, each in found.items() if each not in without_problem},
    )
