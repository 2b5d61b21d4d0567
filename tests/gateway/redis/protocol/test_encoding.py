"""Replies are encoded without copies of their large values."""

from quorumcache.gateway.redis.protocol.encoding import encode, joined


def test_unread_replies_share_their_large_values() -> None:
    value, out = bytes(1 << 20), list[bytes]()
    encode(out, [1, value, b"small", value], False)
    pieces = joined(out)
    assert [piece is value for piece in pieces] == [False, True, False, True, False]
    assert b"".join(pieces) == b"".join(out)
