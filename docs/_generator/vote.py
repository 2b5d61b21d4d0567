"""Draws the README's picture of the vote from a run of the simulator: `python -m docs._generator.vote`."""

from pathlib import Path
from typing import Final
from unittest.mock import patch

from quorumcache.core.model import SALT_BYTES, VALUE_HASH_AT, value_hash_of
from quorumcache.testing.behaviours import ForgedValue
from sim.lab.live import LiveCluster
from sim.lab.picture import png_of

PICTURE: Final = Path(__file__).resolve().parents[1] / "simulator" / "vote.png"
_ITEMS: Final = {"Ada": "tea", "Bob": "milk"}
#: A forgery has the length of the true value, because the header states that length.
_FORGERIES: Final = {b"tea": b"gin", b"milk": b"beer"}


class _Cart(LiveCluster):
    """A cluster whose writers add the items of the README's program."""

    def _value_of(self, writer: str) -> str:
        # The lab tells writes apart by their values, so the key's first value must not be an item.
        return _ITEMS[writer] if self.kind == "siblings" and self.writes else super()._value_of(writer)


def _forge(_: ForgedValue, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
    """Return a header and value with another drink. The usual forgery is a part of the word "forged"."""
    salt, value = salted[:SALT_BYTES], salted[SALT_BYTES:]
    forged = salt + _FORGERIES.get(value, value)
    return header[: VALUE_HASH_AT.start] + value_hash_of(forged) + header[VALUE_HASH_AT.stop :], forged


def main() -> None:
    """Let Ada and Bob write at once, let n3 lie, and save the picture of the next read."""
    with patch.object(ForgedValue, "forge", _forge), _Cart() as cluster:
        cluster.use("siblings")
        cluster.collide()
        cluster.lie("n3", "forged-value")
        assert (cluster.vote.result, cluster.vote.is_wrong) == ("milk + tea", False)
        PICTURE.write_bytes(png_of(cluster))


if __name__ == "__main__":
    main()
