"""The liar of `quorumcache up --liar`."""

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.node import RunningNode
from quorumcache.testing.behaviours import ForgedValue
from quorumcache.wire.keys import SigningKey


class ForgingNode(RunningNode):
    """Forges its answers to reads. Its data and its signatures stay right, so it can be an honest node next time."""

    def __init__(self, configuration: Configuration, key: SigningKey, **options: Any) -> None:
        super().__init__(configuration, key, **options)
        self._lie = ForgedValue(key.sign)

    def handle(self, request: m.Request, client: bytes) -> m.Reply | None:
        reply = super().handle(request, client)
        is_read = isinstance(request, m.Read | m.ReadFull)
        return self._lie.tell(self.node, request, reply) if is_read and reply is not None else reply
