"""The limits that both aiohttp servers put on their clients."""

import asyncio
from contextlib import closing

from aiohttp import web

from storage_model.process.tcp import listen
from target.network.web_runner import WebRunner


async def test_handler_ends_with_its_connection() -> None:
    waits = asyncio.Queue[asyncio.Future[web.Response]]()

    async def wait_forever(request: web.Request) -> web.Response:
        response = asyncio.Future[web.Response]()
        waits.put_nowait(response)
        return await response

    application = web.Application()
    application.router.add_get("/", wait_forever)
    runner = WebRunner(application)
    await runner.setup()

    with closing(await listen(runner.create_protocol, "127.0.0.1", 0)) as server:
        async with asyncio.timeout(30):
            _, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            response = await waits.get()
            writer.close()
            await asyncio.wait([response])
    await runner.cleanup()
