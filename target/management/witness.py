"""The command ``witness set``: makes another etcd cluster the witness of both arrays. [IO]

The command only tests and distributes the settings. ``target.replication.witness.registers`` makes the change itself
safe, also if the command is interrupted after one site.
"""

import asyncio
import os
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from storage_model.errors import UserError
from storage_model.pair.tiebreak import Protection
from storage_model.protocol.management import JsonObject
from target.array.peer import Peer
from target.configuration.config import config_document
from target.configuration.credentials import load_witness
from target.configuration.drop_ins import merge_drop_ins
from target.configuration.schema import Document
from target.configuration.witness import parse_witness
from target.management.context import Arguments, Command, Context, PeerUnavailable
from target.management.link import remove_unused_secrets, require_link, wait_until
from target.replication.witness.registers import StoreUnreachable

PROTECTION_WAIT_SECONDS = 30.0
_FILE_SUFFIXES = {"ca": "-ca.crt", "certificate": ".crt", "private_key": ".key", "password": ".password"}
"""The arguments that carry the contents of a file. Its configuration key is the name with ``_file`` appended."""
_GENERATED_FILES = re.compile(r"witness(-[0-9a-f]{8})?(-ca\.crt|\.crt|\.key|\.password)")
_WAITING_FOR_WITNESS = (Protection.WITNESS_UNUSABLE, Protection.WITNESS_UNUSABLE_AT_PEER, Protection.ARBITER_PENDING)


async def set_witness(context: Context, arguments: Arguments) -> JsonObject:
    """Test the witness ``settings`` from both arrays, apply them, and wait until the pairs are protected."""
    peer, _ = require_link(context)
    settings = arguments.take("settings", dict, required=True)
    async with context.both_sites() as session, _storing_files(context, settings) as table:
        if (settings.get("private_key") or settings.get("password")) and not peer.link.is_encrypted:
            raise UserError(
                f"the credentials cannot be sent to {session.site}, because the replication link is not encrypted",
                fix="edit [witness] at both sites and run pairctl reload, or set up TLS for the link first",
            )
        nonce = secrets.token_hex(16)
        try:
            failed = await _test(context, table, write=nonce)
            failed += (await session.call("witness.test", settings=settings, nonce=nonce))["failed"]
        except PeerUnavailable:
            raise
        except UserError as error:
            raise error.followed_by("nothing was changed") from None
        for line in failed:
            context.progress(f"warning: {line}")
        context.progress("both sites reach the same witness")
        before = context.drop_ins.read("witness")
        await context.apply({"witness": {"witness": table}})
        try:
            await session.call("witness.apply", settings=settings)
        except UserError as error:
            if not isinstance(error, PeerUnavailable):
                await context.apply({"witness": before})
            raise
    protection = await _wait_for_protection(context, peer)
    return {
        "endpoints": sorted(context.array.remote.witness.endpoints),
        "protected": [name for name, each in protection.items() if each is Protection.PROTECTED],
        "unprotected": {
            name: each.describe(peer.sites.peer)
            for name, each in protection.items()
            if each is not Protection.PROTECTED
        },
    }


async def test(context: Context, arguments: Arguments) -> JsonObject:
    """Check that the witness has the ``nonce`` that the peer has written, and that this array may write there."""
    async with _storing_files(context, arguments.take("settings", dict, required=True)) as table:
        expected = arguments.take("nonce", str, required=True)
        return {"failed": await _test(context, table, expect=expected, write=secrets.token_hex(16))}


async def apply(context: Context, arguments: Arguments) -> JsonObject:
    """Make the witness with these ``settings`` this array's."""
    async with _storing_files(context, arguments.take("settings", dict, required=True)) as table:
        await context.apply({"witness": {"witness": table}})
    return {}


@asynccontextmanager
async def _storing_files(context: Context, settings: JsonObject) -> AsyncIterator[Document]:
    """Write the files in ``settings``, and yield ``[witness]``. Afterwards, delete the files that are not in use."""
    values, tag = Arguments("witness set", settings), secrets.token_hex(4)
    is_kept = values.take("keep_credentials", bool, False)
    table = _current_table(context) if is_kept else {}
    table["endpoints"] = values.take("endpoints", list, required=True)
    try:
        if user := values.take("user", str):
            table["user"] = user
        for name, suffix in _FILE_SUFFIXES.items():
            if (text := values.take(name, str)) is not None:
                table.pop(f"{name}_env", None)
                table[f"{name}_file"] = await context.drop_ins.write_secret(f"witness-{tag}{suffix}", text.encode())
        yield table
    finally:
        await remove_unused_secrets(context, _GENERATED_FILES)


def _current_table(context: Context) -> Document:
    table: Document = config_document(context.array.config).get("witness", {})
    return {key: os.path.abspath(value) if key.endswith("_file") else value for key, value in table.items()}


async def _test(context: Context, table: Document, *, write: str, expect: str | None = None) -> list[str]:
    """Read a test key at the witness, and then ``write`` it. Return a line for each endpoint that fails.

    Raises UserError if no endpoint works, if the key is not ``expect``, or if the endpoints are not one cluster.
    """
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


async def _wait_for_protection(context: Context, peer: Peer) -> dict[str, Protection]:
    """Wait until no pair lacks protection because of the witness. Return the protection of each stretched pair."""

    def assess() -> dict[str, Protection]:
        found = {replica.identity.name: replica.protection for replica in peer.replicas}
        return {name: protection for name, protection in found.items() if protection is not Protection.NONE}

    def is_settled() -> bool:
        return not any(protection in _WAITING_FOR_WITNESS for protection in assess().values())

    if not is_settled():
        context.progress("waiting until the stretched pairs are protected again")
    if not await wait_until(is_settled, PROTECTION_WAIT_SECONDS):
        raise UserError(
            "both sites have the new witness, but the pairs are not protected yet", fix="see pairctl health"
        )
    return assess()


STEPS = {"witness.test": Command(test), "witness.apply": Command(apply)}
