"""Asks all nodes of a cluster for their status at once.

Over TLS, the answer is known to come from the node. Its content is only the node's claim, so show it to people, and
base no decision on it that needs proof.
"""

import asyncio
import json
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, cast

import aiohttp

from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.net.dialing.link import words_of
from quorumcache.net.dialing.peers import Http, open_http
from quorumcache.net.tls import WrongNodeKey, pinned
from quorumcache.telemetry.node_status import NodeStatus, StatusField, StatusRecord

STATUS_BYTES_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class NodeReport:
    """The result of asking one node."""

    node: NodeInfo
    #: None if there was a problem.
    status: NodeStatus | None
    problem: str = ""
    round_trip_us: int = 0
    #: The node's clock minus this machine's, with an error of at most half the round trip.
    clock_offset_us: int = 0
    #: The key of another node that answered at the address, if it showed one. Over TLS, it has proven this key.
    other: bytes = b""
    #: Whether the problem is only that no answer came in time.
    is_late: bool = False


async def survey(configuration: Configuration, *, timeout_s: float) -> list[NodeReport]:
    """Return a report for each node, in the order of the configuration."""
    async with open_http() as http:
        return list(
            await asyncio.gather(*(ask_node(http, configuration, node, timeout_s) for node in configuration.nodes))
        )


def number_of[K: str](status: dict[K, Any], name: K) -> float:
    """Return a number from a node's status, or 0 if the node sent anything else."""
    value = status.get(name)
    return value if isinstance(value, int | float) and abs(value) < 1e18 else 0


def record_of[K: str](status: dict[K, Any], name: K) -> StatusRecord:
    """Return a dict with fixed keys, such as "sessions", or an empty one if the node sent anything else."""
    value = status.get(name)
    return value if isinstance(value, dict) else {}


#: Does `record_of` for a dict whose keys are any names, such as those of peers.
table_of: Final = cast("Callable[[NodeStatus, StatusField], dict[str, Any]]", record_of)


async def ask_node(http: Http, configuration: Configuration, node: NodeInfo, timeout_s: float) -> NodeReport:
    """Return the report of one node."""
    if not node.address:
        return NodeReport(node, None, "the cluster file has no address for it")
    sent_ns = time.monotonic_ns()
    try:
        with pinned(node, tls=configuration.tls) as pin:
            async with asyncio.timeout(timeout_s):
                url = f"{'https' if configuration.tls else 'http'}://{node.address}/v1/status"
                async with http.get(url, ssl=pin or True, allow_redirects=False) as response:
                    code = response.status
                    body = await response.content.read(STATUS_BYTES_MAX)
                    while len(body) < STATUS_BYTES_MAX and (more := await response.content.read(STATUS_BYTES_MAX)):
                        body += more
    except TimeoutError:
        return NodeReport(node, None, f"no answer within {timeout_s:g} s", is_late=True)
    except (aiohttp.ClientError, OSError, ValueError) as problem:
        other = problem.shown if isinstance(problem, WrongNodeKey) else b""
        words = words_of(problem, tls=configuration.tls) or type(problem).__name__
        return NodeReport(node, None, words, other=other)
    round_trip_us = (time.monotonic_ns() - sent_ns) // 1000
    try:
        status: NodeStatus | None = json.loads(body) if code == 200 else None
    except ValueError, RecursionError:
        status = None
    if not isinstance(status, dict):
        return NodeReport(node, None, f"the server at this address is not a node (HTTP {code})", round_trip_us)
    if (key := status.get("key")) != node.key.hex():
        other = bytes.fromhex(key) if isinstance(key, str) and re.fullmatch("[0-9a-f]{64}", key) else b""
        words = f"another node answers there: {str(status.get('name'))[:64]!r}"
        return NodeReport(node, None, words, round_trip_us, other=other)
    clock_us = status.get("clock_us")
    offset_us = 0
    if isinstance(clock_us, int) and 0 <= clock_us < 1 << 62:  # The node may send any number.
        offset_us = clock_us - time.time_ns() // 1000 + round_trip_us // 2
    return NodeReport(node, status, "", round_trip_us, offset_us)
