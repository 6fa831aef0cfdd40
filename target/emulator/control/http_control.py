"""The HTTP control interface, with which tests in any language set faults and read the request history. [IO]

It rejects requests from web pages. Without a token, it listens only on a loopback address, and a private array accepts
only root and its own user there.
"""

import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import asdict
from difflib import get_close_matches
from functools import partial
from io import BytesIO

from aiohttp import web

from storage_model.errors import UserError, fix_for_listening
from storage_model.options.address import Address, format_address, is_loopback, parse_host_header
from storage_model.options.secret import Secret, has_token
from storage_model.options.sizes import parse_size
from storage_model.process.input_throttle import lift_throttle
from storage_model.process.listening_sockets import describe_listen_error
from storage_model.process.local_users import find_tcp_user, is_own_user
from storage_model.process.tcp import listen
from storage_model.process.user_files import read_limited, require_text
from storage_model.quoting import escape_controls, shorten
from storage_model.requests import RequestKind
from storage_model.volume import VolumeError
from target.api.protocol import JsonObject
from target.emulator.checks.rules import parse_rules
from target.emulator.control.lookup import find_unit
from target.emulator.control.testbed import Testbed
from target.emulator.control.volume_control import MAX_BLOCK_IO_BYTES
from target.emulator.device_profiles.files import SHIPPED
from target.emulator.faults.injector import SetFault
from target.emulator.faults.syntax import parse_faults, parse_seconds
from target.iscsi.access import admits_everybody
from target.iscsi.request_history import RequestRecord
from target.network.web_runner import WebRunner
from target.runtime.shielding import shield

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
_LUN = r"/luns/{lun:\d{1,5}}"
_PORT = r"/ports/{port:\d{1,5}}"
_FAULT = r"/faults/{id:\d{1,18}}"
_SNAPSHOT = r"/snapshots/{id:\d{1,18}}"
_BLOCKS = _LUN + r"/blocks/{lba:\d{1,18}}"
_VOLUME_SETTINGS = (
    *"lun block physical thin full memory write-protected removable encrypted".split(),
    *"vendor product revision max-transfer".split(),
    *(f"emulate={name}" for name in SHIPPED),
)
"""The settings of ``POST /luns``. None of them names a file or a server, to which the client may have no access."""
_QUERY_PARAMETERS = {
    "POST .*/(unit-attention|ping)": ("host", "use ?host=NAME, and put options in the request body"),
    "GET .*/faults/.+": ("hits", "use ?hits=N, and limit the wait in the client"),
    "GET .*/violations": (None, "to omit rules, send their names to POST /tolerate"),
    "GET /wait/.+": ("timeout", "use ?timeout=SECONDS"),
    "GET .*/blocks/.+": ("blocks", "use ?blocks=N"),
}
"""The only query parameter of the requests that match a pattern, and the advice for any other."""
MAX_TEXT_BYTES = 4 << 20
_PORT_SETTINGS = "alua|redirect|down|up"


@asynccontextmanager
async def serving_http_control(
    routes: list[web.RouteDef],
    address: Address,
    token: Secret | None = None,
    is_private: Callable[[], bool] = lambda: False,
) -> AsyncIterator[str]:
    """Serve ``routes`` at ``address`` until the block ends, and yield its URL. Raises UserError."""

    @web.middleware
    async def authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
        _check_client(request, token)
        if token is None and is_private():
            _check_user(request)
        lift_throttle(request.transport)
        return await handler(request)

    application = web.Application(
        middlewares=[authenticate, _check_and_explain], client_max_size=MAX_BLOCK_IO_BYTES + 1
    )
    application.add_routes(routes)

    runner = WebRunner(application, shutdown_timeout=0.1)
    await runner.setup()

    try:
        try:
            listener = await listen(runner.create_protocol, *address)
        except OSError as error:
            raise UserError(
                f"--fault-control {format_address(address)}: cannot listen: {describe_listen_error(error)}",
                fix=fix_for_listening(error),
            ) from None
        with closing(listener):
            yield f"http://{format_address(listener.sockets[0].getsockname()[:2])}"
    finally:
        await runner.cleanup()


def _check_client(request: web.Request, token: Secret | None) -> None:
    """Reject a browser, and a client without the token. If there is no token, reject DNS rebinding instead."""
    host = parse_host_header(request.host)
    is_local_name = host == "localhost" or is_loopback(host)
    if "Origin" in request.headers or (token is None and not is_local_name):
        raise web.HTTPForbidden(text="requests from web pages and for other host names are not accepted\n")
    if token is not None and not has_token(request.headers.get("Authorization", ""), token):
        text = "the token is missing or wrong; send the header Authorization: Bearer TOKEN\n"
        raise web.HTTPUnauthorized(text=text, headers={"WWW-Authenticate": 'Bearer realm="pairvol"'})


def _check_user(request: web.Request) -> None:
    if request.transport is None or not is_own_user(find_tcp_user(request.transport)):
        raise web.HTTPForbidden(
            text="the array has a volume that is not in memory, so only root and its own user may control it; start it"
            " with --fault-token-env NAME, or admit everybody with --access 'initiator=*'\n"
        )


@web.middleware
async def _check_and_explain(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Reject unknown requests, and turn errors into one line of text."""
    if request.match_info.http_exception is not None:
        text = f"{request.method} {shorten(request.path)} is not supported; {_suggest_routes(request)}\n"
        return web.Response(status=request.match_info.http_exception.status, text=text)

    try:
        _check_query(request)
        if request.method != "POST":
            return await handler(request)
        await request.read()
        return await shield(handler(request))  # a client that disconnects must not leave half of a restart
    except UserError as error:
        raise web.HTTPBadRequest(text=f"{error}\n") from None
    except VolumeError as error:
        raise web.HTTPInternalServerError(text=f"the backing store failed: {escape_controls(str(error))}\n") from None


def _suggest_routes(request: web.Request) -> str:
    """Return the fix for an unknown request: the two routes with the most similar paths."""
    lines = {line.rpartition(" ")[2]: line for line in describe_routes(request.app)}
    closest = " or ".join(lines[path] for path in get_close_matches(request.path[:200], lines, 2, 0.5))
    return (f"did you mean {closest}? " if closest else "") + "GET / lists all requests"


def _check_query(request: web.Request) -> None:
    """Reject a query parameter that the handler would ignore, as in ``POST /faults?host=a``."""
    line = f"{request.method} {request.path}"
    matching = (each for pattern, each in _QUERY_PARAMETERS.items() if re.fullmatch(pattern, line))
    accepted, advice = next(matching, (None, "put options in the request body"))
    for name in request.query:
        if name != accepted:
            raise UserError(f"{line} has no query parameter {name!r}", fix=advice)


def describe_routes(application: web.Application) -> list[str]:
    """Return one line for each path, with its methods."""
    methods: dict[str, list[str]] = {}
    for route in application.router.routes():
        if route.resource is not None and route.method != "HEAD":
            path = route.resource.canonical.replace("{setting}", f"{{{_PORT_SETTINGS}}}")
            methods.setdefault(path, []).append(route.method)
    return [f"{', '.join(names)} {path}" for path, names in methods.items()]


class ArrayResources:
    """The request handlers for one array. Each replies after its change has taken effect."""

    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self._faults = testbed.faults

    def is_private(self) -> bool:
        """Return True if the array has lasting data, unless its only access rule gives that to everybody anyway."""
        access = self._testbed.array.portal.access
        return access.open_luns is not None and not admits_everybody(access.rules)

    def list_routes(self) -> list[web.RouteDef]:
        """Return all routes. Those of faults and unit attentions exist both for the whole array and for one LUN."""
        routes = [web.get("/", self._describe_array)]
        for prefix in ("", _LUN):
            routes += [
                web.get(f"{prefix}/faults", self._list_faults),
                web.post(f"{prefix}/faults", self._add_faults),
                web.delete(f"{prefix}/faults", self._remove_faults),
                web.post(f"{prefix}/unit-attention", self._establish_unit_attention),
            ]

        for path, kinds in (("/commands", {RequestKind.COMMAND}), ("/requests", set(RequestKind))):
            routes += [web.get(path, partial(self._list_records, kinds)), web.delete(path, self._clear_history)]

        return [
            *routes,
            web.get(_FAULT, self._get_fault),
            web.delete(_FAULT, self._remove_fault),
            web.get("/luns", self._list_volumes),
            web.post("/luns", self._add_volume),
            web.get(_LUN, self._get_volume),
            web.delete(_LUN, self._remove_volume),
            web.get(f"{_LUN}{_PORT}/alua", self._get_alua_of_lun),
            web.post(f"{_LUN}{_PORT}/alua", self._set_alua_of_lun),
            web.get(_BLOCKS, self._read_blocks),
            web.post(_BLOCKS, self._write_blocks),
            web.post(f"{_LUN}/size", self._resize),
            web.post(f"{_PORT}/{{setting:{_PORT_SETTINGS}}}", self._change_port),
            web.get("/violations", self._list_violations),
            web.post("/tolerate", self._tolerate),
            web.get("/sessions", self._list_sessions),
            web.post("/ping", self._ping),
            web.post("/drop-sessions", self._drop_sessions),
            web.post("/power-cut", self._cut_power),
            web.post("/restart", self._restart),
            web.post("/snapshots", self._take_snapshot),
            web.post(f"{_SNAPSHOT}/restore", self._restore_snapshot),
            web.delete(_SNAPSHOT, self._delete_snapshot),
        ]

    async def _describe_array(self, request: web.Request) -> web.Response:
        return _reply({"urls": self._testbed.array.urls, "routes": describe_routes(request.app)})

    async def _list_faults(self, request: web.Request) -> web.Response:
        return _reply([_describe_fault(each) for each in self._select_faults(request)])

    async def _add_faults(self, request: web.Request) -> web.Response:
        faults = parse_faults(await read_text(request), "line", self._find_lun(request))
        if not faults:
            raise UserError("the request body must have one fault per line, such as fail,on=read,lba=100")
        return _reply([_describe_fault(each) for each in self._faults.add(faults)], status=201)

    async def _remove_faults(self, request: web.Request) -> web.Response:
        self._faults.remove(removed := self._select_faults(request))
        return _reply([_describe_fault(each) for each in removed])

    async def _get_fault(self, request: web.Request) -> web.Response:
        fault = self._find_fault(request)
        hits = _parse_number(request.query.get("hits", "0"), "hits")
        if not await fault.wait_for_hits(hits):
            raise web.HTTPConflict(text=f"fault {fault.fault} has ended after {fault.hits} of {hits} hits\n")
        return _reply(_describe_fault(fault))

    async def _remove_fault(self, request: web.Request) -> web.Response:
        self._faults.remove([fault := self._find_fault(request)])
        return _reply(_describe_fault(fault))

    async def _list_records(self, kinds: set[RequestKind], request: web.Request) -> web.Response:
        return _reply([_describe_record(each) for each in self._testbed.history.records if each.kind in kinds])

    async def _list_violations(self, request: web.Request) -> web.Response:
        return _reply([asdict(each) for each in self._testbed.check_results.list_violations()])

    async def _tolerate(self, request: web.Request) -> web.Response:
        if not (lines := (await read_text(request)).splitlines()):
            raise UserError("the request body must have the names of rules, such as exp-stat-sn,unused-field")
        self._testbed.check_results.tolerated.update(parse_rules(lines))
        return web.Response(status=204)

    async def _list_sessions(self, request: web.Request) -> web.Response:
        return _reply([asdict(each) for each in self._testbed.check_results.sessions])

    async def _clear_history(self, request: web.Request) -> web.Response:
        self._testbed.history.records.clear()
        return web.Response(status=204)

    async def _establish_unit_attention(self, request: web.Request) -> web.Response:
        code = await read_text(request)
        host = request.query.get("host")
        self._testbed.portal.establish_unit_attention(code, self._find_lun(request), host)
        return web.Response(status=204)

    async def _add_volume(self, request: web.Request) -> web.Response:
        size, *settings = (text := await read_text(request)).split(",")
        parse_size(size, "size")
        for setting in settings:
            if setting not in _VOLUME_SETTINGS and setting.partition("=")[0] not in _VOLUME_SETTINGS:
                raise UserError(f"{setting!r} is not possible over HTTP", fix=f"use {', '.join(_VOLUME_SETTINGS)}")
        return _reply(self._describe_volume(await self._testbed.volumes.add_volume(text)), status=201)

    async def _list_volumes(self, request: web.Request) -> web.Response:
        return _reply([self._describe_volume(lun) for lun in sorted(self._testbed.array.units)])

    async def _get_volume(self, request: web.Request) -> web.Response:
        return _reply(self._describe_volume(int(request.match_info["lun"])))

    def _describe_volume(self, lun: int) -> JsonObject:
        urls = [url for url in self._testbed.array.urls if url.endswith(f"/{lun}")]
        return {"lun": lun, "wwid": find_unit(self._testbed.array, lun).identity.linux_wwid, "urls": urls}

    async def _remove_volume(self, request: web.Request) -> web.Response:
        await shield(self._testbed.volumes.remove_volume(int(request.match_info["lun"])))
        return web.Response(status=204)

    async def _get_alua_of_lun(self, request: web.Request) -> web.Response:
        state = self._testbed.portal.get_alua(int(request.match_info["port"]), int(request.match_info["lun"]))
        return _reply({"state": state})

    async def _set_alua_of_lun(self, request: web.Request) -> web.Response:
        state = await read_text(request)
        self._testbed.portal.set_alua(int(request.match_info["port"]), state, int(request.match_info["lun"]))
        return web.Response(status=204)

    async def _read_blocks(self, request: web.Request) -> web.Response:
        lun = int(request.match_info["lun"])
        lba = int(request.match_info["lba"])
        blocks = _parse_number(request.query.get("blocks", "1"), "blocks")
        return web.Response(body=await self._testbed.volumes.read_blocks(lun, lba, blocks))

    async def _write_blocks(self, request: web.Request) -> web.Response:
        lun = int(request.match_info["lun"])
        lba = int(request.match_info["lba"])
        await self._testbed.volumes.write_blocks(lun, lba, await request.read())
        return web.Response(status=204)

    async def _resize(self, request: web.Request) -> web.Response:
        await self._testbed.volumes.resize(int(request.match_info["lun"]), await read_text(request))
        return web.Response(status=204)

    async def _change_port(self, request: web.Request) -> web.Response:
        port = int(request.match_info["port"])
        setting = request.match_info["setting"]
        value = await read_text(request)
        if setting == "alua":
            self._testbed.portal.set_alua(port, value)
        elif setting == "redirect":
            self._testbed.portal.redirect(port, value)
        else:
            self._testbed.set_port_down(port, setting == "down")
        return web.Response(status=204)

    async def _ping(self, request: web.Request) -> web.Response:
        seconds = parse_seconds("timeout", (await read_text(request)).removeprefix("timeout=") or "5")
        return _reply({"answered": await self._testbed.portal.ping(seconds, request.query.get("host"))})

    async def _drop_sessions(self, request: web.Request) -> web.Response:
        await self._testbed.portal.drop_sessions()
        return web.Response(status=204)

    async def _cut_power(self, request: web.Request) -> web.Response:
        text = await read_text(request)
        await self._testbed.power_off(_parse_number(text.removeprefix("seed="), "seed") if text else None)
        return web.Response(status=204)

    async def _restart(self, request: web.Request) -> web.Response:
        await self._testbed.restart()
        return web.Response(status=204)

    async def _take_snapshot(self, request: web.Request) -> web.Response:
        return _reply({"id": await self._testbed.take_snapshot()}, status=201)

    async def _restore_snapshot(self, request: web.Request) -> web.Response:
        await self._testbed.restore_snapshot(int(request.match_info["id"]))
        return web.Response(status=204)

    async def _delete_snapshot(self, request: web.Request) -> web.Response:
        await shield(self._testbed.delete_snapshot(int(request.match_info["id"])))
        return web.Response(status=204)

    def _find_lun(self, request: web.Request) -> int | None:
        if "lun" not in request.match_info:
            return None
        return find_unit(self._testbed.array, int(request.match_info["lun"])).lun

    def _select_faults(self, request: web.Request) -> list[SetFault]:
        lun = self._find_lun(request)
        return list(self._faults.faults) if lun is None else self._faults.list_for_lun(lun)

    def _find_fault(self, request: web.Request) -> SetFault:
        number = int(request.match_info["id"])
        if found := next((each for each in self._faults.faults if each.number == number), None):
            return found
        raise web.HTTPNotFound(text=f"no fault {number}; GET /faults lists the faults that are set\n")


async def read_text(request: web.Request) -> str:
    """Return the request body without surrounding white space. Raises UserError."""
    where = "the request body"
    return require_text(read_limited(BytesIO(await request.read()), where, MAX_TEXT_BYTES), where).strip()


def _parse_number(text: str, name: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= 18):
        raise UserError(f"{name}={text} is invalid", fix=f"give a whole number, such as {name}=1")
    return int(text)


def _reply(value: JsonObject | list[JsonObject], status: int = 200) -> web.Response:
    """Reply with JSON. A list has one element per line, so that a shell script can filter it with grep."""
    lines = ",\n".join(map(json.dumps, value)) if isinstance(value, list) else ""
    text = f"[\n{lines}\n]" if lines else json.dumps(value)
    return web.Response(text=f"{text}\n", status=status, content_type="application/json")


def _describe_fault(each: SetFault) -> JsonObject:
    counters = {"hits": each.hits, "waiting": len(each.paused), "active": each.is_active}
    return {"id": each.number, "fault": str(each.fault), "lun": each.fault.match.lun, **counters}


def _describe_record(record: RequestRecord) -> JsonObject:
    names = "name action host initiator port lun lba blocks time duration sense faults".split()
    status = None if record.status is None else record.status.name.replace("_", " ")
    return {**{name: getattr(record, name) for name in names}, "status": status, "cdb": record.cdb.hex()}
