"""A node's part in accusations: it testifies, keeps the others' testimonies, and logs which peers are accused."""

import asyncio
import base64
import contextlib
import logging
from collections import Counter
from collections.abc import Callable
from typing import Final

from quorumcache.core import testimony as t
from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.core.config.rules import NODES_MAX
from quorumcache.net.dialing.peers import open_http
from quorumcache.net.testimonies import post_testimony
from quorumcache.telemetry.node_status import NodeStatus
from quorumcache.wire.keys import SigningKey, verify

_log: Final = logging.getLogger("quorumcache.node")


class Accusations:
    """Keeps the testimonies that the node with `key` makes and receives, in memory only.

    `configuration()` returns the configuration of the present epoch.
    """

    def __init__(
        self, key: SigningKey, configuration: Callable[[], Configuration], clock_us: Callable[[], int]
    ) -> None:
        self._key = key
        self._configuration = configuration
        self._clock_us = clock_us
        self._lies = t.LieLog()
        self._seen: Counter[bytes] = Counter()
        self._has_news = asyncio.Event()
        self._own = b""
        # Keep the nodes' testimonies apart, so that writers cannot push them out.
        self._of_nodes = t.Board(NODES_MAX)
        self._of_clients = t.Board(t.CLIENT_TESTIMONIES_MAX)
        self._accused: list[str] = []

    def note_lie(self, peer: NodeInfo, offence: str) -> None:
        """Count a lie that this node has caught."""
        self._seen[peer.key] += 1
        if self._lies.note(peer.key, offence, self._clock_us()):
            extra = {"event": "peer_lied", "peer": peer.name}
            _log.warning("%s lied to this node: it %s", peer.name, t.OFFENCES[offence], extra=extra)
            self._has_news.set()

    def take(self, signed: bytes) -> None:
        """Verify a testimony and keep it. Raises Malformed."""
        configuration = self._configuration()
        testimony = t.open_testimony(configuration, signed, verify)
        if configuration.node_by_key(testimony.witness) is None:
            self._of_clients.add(testimony, signed)
        else:
            self._of_nodes.add(testimony, signed)
            self._review(may_clear=False)

    def held(self) -> list[bytes]:
        """Return all signed testimonies that are still of use."""
        now_us = self._clock_us()
        return [*self._of_nodes.current(now_us), *self._of_clients.current(now_us)]

    def status(self) -> NodeStatus:
        """Return the fields about accusations for the node's status."""
        return {
            "accused": self._accused,
            "lies_seen": {x.name: self._seen[x.key] for x in self._configuration().nodes if x.key in self._seen},
            "testimony": base64.b64encode(self._own).decode(),
        }

    async def run(self) -> None:
        """Testify to all nodes regularly, and at once after a new accusation, until the task is cancelled."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(t.TESTIFY_US / 1e6):
                    await self._has_news.wait()
            self._has_news.clear()
            configuration = self._configuration()
            now_us = self._clock_us()
            self._own = b""
            if accusations := self._lies.accusations(now_us):
                testimony = t.Testimony(self._key.public, 0, now_us, accusations)
                self._own = t.sign_testimony(configuration, testimony, self._key.sign)
                self._of_nodes.add(testimony, self._own)
            self._review(may_clear=True)
            if self._own:
                others = [x for x in configuration.nodes if x.key != self._key.public]
                async with open_http() as http:
                    await post_testimony(http, configuration, others, self._own)

    def _review(self, *, may_clear: bool) -> None:
        """Log each node that has become accused and, with `may_clear`, each node that is no longer accused.

        Only the periodic call sets `may_clear`, so a witness that keeps changing its testimony cannot flood the log.
        """
        now_us = self._clock_us()
        cases = t.cases_in(self._configuration(), self._of_nodes.current(now_us).values(), now_us)
        accused = {case.node: case for case in cases if case.is_accused}
        for name in sorted(accused.keys() - self._accused):
            extra = {"event": "peer_accused", "peer": name}
            _log.warning("%s is accused: %s. See: quorumcache status", name, accused[name].summary, extra=extra)
        for name in self._accused:
            if may_clear and name not in accused:
                _log.info("%s is no longer accused", name, extra={"event": "peer_cleared", "peer": name})
        self._accused = sorted(accused if may_clear else {*accused, *self._accused})
