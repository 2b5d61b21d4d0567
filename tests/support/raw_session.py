"""Sessions with one node, opened by hand, so that a test controls each step of a client."""

import os
from functools import partial

import aiohttp

from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.net.tls import NodePin, binding_to
from quorumcache.wire.handshake import Channel, Opening, proof
from quorumcache.wire.keys import SigningKey
from quorumcache.wire.versions import OWN_PROTOCOLS, PROTOCOLS_HEADER


async def websocket_to(
    http: aiohttp.ClientSession, configuration: Configuration, node: NodeInfo | None = None
) -> tuple[aiohttp.ClientWebSocketResponse, bytes]:
    """Open a WebSocket to `node`, by default the first node.

    Return it and its channel binding. No message was sent on it.
    """
    node = node or configuration.nodes[0]
    connect = partial(http.ws_connect, max_msg_size=16 << 20, headers={PROTOCOLS_HEADER: OWN_PROTOCOLS})
    if not configuration.tls:
        return await connect(f"http://{node.address}/v1/session"), b""
    websocket = await connect(f"https://{node.address}/v1/session", ssl=NodePin(node))
    return websocket, binding_to(node, websocket.get_extra_info("ssl_object"))


def opening_for(
    configuration: Configuration, binding: bytes, node: NodeInfo | None = None, key: SigningKey | None = None
) -> Opening:
    """Return the handshake with which a client opens a session."""
    node = node or configuration.nodes[0]
    client = key.public if key is not None else b""
    return Opening(
        configuration.cluster_id, configuration.digest, node.key, os.urandom(32), client=client, binding=binding
    )


async def open_session(
    http: aiohttp.ClientSession, configuration: Configuration, key: SigningKey | None = None
) -> tuple[aiohttp.ClientWebSocketResponse, Channel]:
    """Open a session with the first node. Without a key, the client is anonymous."""
    websocket, binding = await websocket_to(http, configuration)
    opening = opening_for(configuration, binding, key=key)
    await websocket.send_bytes(opening.hello)
    opened = opening.finish((await websocket.receive()).data)
    assert isinstance(opened, tuple)
    if key is not None:
        await websocket.send_bytes(proof(opened[0], key.sign))
    return websocket, opened[0]
