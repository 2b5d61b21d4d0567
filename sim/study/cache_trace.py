"""A trace of cache requests as a workload. `quorumcache replay` reads the same files."""

import random
from collections.abc import Iterator
from hashlib import blake2b
from os import PathLike
from typing import Final

from quorumcache.cli.trace import TraceOperation, read_trace
from quorumcache.errors import Misuse
from quorumcache.files.paths import expanded_path
from quorumcache.testing.calls import WORKLOAD_CALLS_MAX, Call, CallKind
from sim.protocol.settings import BadSetting

_KIND_OF_REQUEST: Final[dict[TraceOperation, CallKind]] = {
    TraceOperation.GET: "fetch",
    TraceOperation.SET: "write",
    TraceOperation.DELETE: "delete",
}


class CacheTrace:
    """A workload that makes the first `limit` requests of a trace file, `rate` of them a second.

    A get that misses is followed by a write. The file's times and sizes are not used. `columns` names the columns if
    they are not recognised, as in "time,key,size". Raises BadSetting.
    """

    def __init__(self, path: str | PathLike[str], *, limit: int = 10_000, rate: float = 500, columns: str = "") -> None:
        if not (1 <= limit <= WORKLOAD_CALLS_MAX and rate > 0):
            raise BadSetting(
                f"a trace needs a limit from 1 to {WORKLOAD_CALLS_MAX:,} and a rate above 0, not {limit} and {rate}"
            )
        self.path = expanded_path(path)
        self.limit = limit
        self.rate = rate
        self.columns = columns
        try:
            requests = read_trace(self.path, limit, columns)
        except Misuse as problem:
            raise BadSetting(str(problem)) from None
        self._requests = [(_KIND_OF_REQUEST[request.operation], request.key) for request in requests]
        #: A hash of the requests. It does not depend on how the file is compressed or encoded.
        self.digest = blake2b(repr(self._requests).encode(), digest_size=8).hexdigest()
        self.__name__ = self.path.name

    def __call__(self, draw: random.Random) -> Iterator[Call]:
        return (Call(number / self.rate, kind, key) for number, (kind, key) in enumerate(self._requests))
