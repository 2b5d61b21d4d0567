"""aiohttp has the private attributes that net/ uses. Run this and test_at_once.py before you allow a later version."""

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer


async def test_the_private_attributes_of_aiohttp_keep_their_meaning() -> None:
    served, heard = web.WebSocketResponse(), []
    served.headers["Example"] = "shown"

    async def echo(request: web.BaseRequest) -> web.WebSocketResponse:
        await served.prepare(request)
        async for message in served:
            await served.send_bytes(message.data)
        return served

    async with (
        RawTestServer(echo, host="127.0.0.1") as server,
        aiohttp.ClientSession() as http,
        http.ws_connect(server.make_url("/")) as websocket,
    ):
        assert websocket._response.headers["Example"] == "shown"
        websocket._conn.protocol._data_received_cb = lambda: heard.append(True)
        await websocket.send_bytes(b"x")
        assert await websocket.receive_bytes() == b"x"
        assert heard
        assert served._writer.transport is served._req.transport
        assert not served._reader._buffer
    served._exception = error = OSError()
    assert served.exception() is error
