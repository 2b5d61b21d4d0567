"""Makes random workloads from published figures of production caches, for the demonstration and for tests."""

import random
from bisect import bisect_left
from dataclasses import dataclass
from itertools import accumulate
from typing import Final


@dataclass(frozen=True)
class Figures:
    """Average figures of one production cluster."""

    source: str
    key_bytes: int
    value_bytes: int
    #: Shares of all requests, from 0 to 1.
    get_share: float
    set_share: float
    #: Exponent of the Zipf distribution of keys. If it is higher, the popular keys get more of the requests.
    zipf_alpha: float
    #: Pairs of a time to live in seconds and its share of the writes.
    ttls: tuple[tuple[float, float], ...]


#: Cluster29 in March 2020, from twitter/cache-trace (https://github.com/twitter/cache-trace), CC BY 4.0; Juncheng Yang,
#: Yao Yue, K. V. Rashmi, "A large scale analysis of hundreds of in-memory cache clusters at Twitter", OSDI 2020.
#: This cluster is average in size and in `zipf_alpha`, and has more writes than most. Other requests than gets and
#: sets, one percent, are left out.
TWITTER_29: Final = Figures(
    source="Twitter cluster29, March 2020",
    key_bytes=36,
    value_bytes=799,
    get_share=0.86,
    set_share=0.13,
    zipf_alpha=1.2323,
    ttls=((3600.0, 0.67), (7200.0, 0.33)),
)


class Workload:
    """Draws random keys, values and times to live as `figures` says. The same seed gives the same sequence."""

    def __init__(self, figures: Figures, keys_count: int, seed: int) -> None:
        self.figures = figures
        self.keys = [f"page:{i:06d}:".ljust(figures.key_bytes, "x") for i in range(keys_count)]
        self._random = random.Random(seed)
        weights = (1 / (rank + 1) ** figures.zipf_alpha for rank in range(keys_count))
        self._cumulative = list(accumulate(weights))
        self._padding = self._random.randbytes(figures.value_bytes)

    def key(self) -> str:
        """Return a random key. Popular keys are more frequent, in a Zipf distribution."""
        return self.keys[bisect_left(self._cumulative, self._random.random() * self._cumulative[-1])]

    def value(self, author: str, number: int) -> bytes:
        """Return a value of the usual size that begins with its author and number."""
        mark = f"{author}:{number}|".encode()
        return mark + self._padding[len(mark) :]

    def ttl(self) -> float:
        """Return a random time to live in seconds."""
        draw = self._random.random()
        for ttl, share in self.figures.ttls:
            draw -= share
            if draw < 0:
                return ttl
        return self.figures.ttls[-1][0]
