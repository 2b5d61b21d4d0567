"""Merged data beyond its half competes with plain values by its use."""

from quorumcache.core.node.store.eviction import Contest, Place, Policy


def test_a_young_key_does_not_shield_the_unread_keys_behind_it():
    """The state of seed 1903450, in which a counter in use went in place of an unread value."""
    plain, merged = Policy(), Policy()
    plain.added(b"young", 700)
    plain.added(b"unread", 8000)
    merged.enqueue(Place(b"counter", 15_000, True, uses=3))
    assert Contest().loser((plain, merged), (8700, 15_000), lambda key: key != b"young") == 0
    assert Contest().loser((plain, merged), (8700, 15_000), lambda key: key == b"counter") == 1
