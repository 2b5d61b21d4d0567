"""The stored form of receipts. A bucket is one value, which has the latest receipts of some Idempotency-Keys."""

from typing import Final, NamedTuple

import msgspec

#: All gateways of a writer have to use the same number.
BUCKETS_COUNT: Final = 1024
BUCKET_BYTES_MAX: Final = 5 << 10
#: A full bucket refuses a new receipt before it drops a younger one.
RECEIPT_S_MIN: Final = 60
#: A receipt keeps so many bytes of the hashes of its key and its request.
NAME_BYTES: Final = 8
REQUEST_BYTES: Final = 4
#: No ETag has this length.
ATTEMPT_BYTES: Final = 17

_TIME_BYTES: Final = 4
_REST_AT: Final = _TIME_BYTES + REQUEST_BYTES
#: MessagePack adds two bytes to a name, and two to its receipt.
_OPEN_RECEIPT_BYTES: Final = NAME_BYTES + _REST_AT + ATTEMPT_BYTES + 4
_decode: Final = msgspec.msgpack.Decoder(dict[bytes, bytes]).decode


class Receipt(NamedTuple):
    """`rest` is the random attempt of an open receipt. In a closed one, it is the write's ETag, if any."""

    request: bytes
    rest: bytes

    @classmethod
    def closed(cls, request: bytes, tag: str | None) -> Receipt:
        """Return the receipt of a write that has taken effect."""
        return cls(request, bytes.fromhex((tag or "").strip('"')))

    @property
    def is_open(self) -> bool:
        """Whether the write may have taken effect or not."""
        return len(self.rest) == ATTEMPT_BYTES

    @property
    def tag(self) -> str | None:
        """The ETag in a closed receipt, with its quotes."""
        return f'"{self.rest.hex()}"' if self.rest else None


class Bucket:
    """The receipts in `stored` that are alive at `now_s`.

    It is stored as a map of MessagePack, oldest first. Each name leads to a time in seconds, the request and the rest.
    """

    def __init__(self, stored: bytes, now_s: int, life_s: float, bytes_max: int) -> None:
        self._now_s = now_s
        self._life_s = life_s
        self._bytes_max = bytes_max
        try:
            self._receipts = _decode(stored)
        except msgspec.DecodeError:  # The key is missing, or a program has overwritten it.
            self._receipts = {}
        while self._receipts and self._oldest_age_s() > life_s:
            self._drop_oldest()

    def __len__(self) -> int:
        return len(self._receipts)

    def encoded(self) -> bytes:
        """Return the stored form."""
        return msgspec.msgpack.encode(self._receipts)

    def window_s(self) -> float:
        """Return for how long the bucket keeps a receipt at present."""
        is_full = len(self.encoded()) + 2 * _OPEN_RECEIPT_BYTES > self._bytes_max
        return self._oldest_age_s() if is_full and self._receipts else self._life_s

    def get(self, name: bytes) -> Receipt | None:
        """Return the receipt of `name`, if any."""
        stored = self._receipts.get(name)
        return None if stored is None else Receipt(stored[_TIME_BYTES:_REST_AT], stored[_REST_AT:])

    def put(self, name: bytes, receipt: Receipt) -> bool:
        """Make `receipt` the latest one. Return False if there is no room: the bucket must then not be stored."""
        self.remove(name)
        self._receipts[name] = self._now_s.to_bytes(_TIME_BYTES) + receipt.request + receipt.rest
        while len(self._receipts) > 1 and len(self.encoded()) > self._bytes_max:
            if self._oldest_age_s() <= RECEIPT_S_MIN:
                return False
            self._drop_oldest()
        return True

    def remove(self, name: bytes) -> None:
        """Remove the receipt of `name`, if any."""
        self._receipts.pop(name, None)

    def _oldest_age_s(self) -> int:
        return self._now_s - int.from_bytes(next(iter(self._receipts.values()))[:_TIME_BYTES])

    def _drop_oldest(self) -> None:
        del self._receipts[next(iter(self._receipts))]
