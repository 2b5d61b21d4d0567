"""The stored forms of write-behind values. Running clusters and backups have them, so they must stay readable."""

import pytest
from msgspec.structs import astuple

from quorumcache.driver.values import envelope

VERSION = 0x0006_6400_0000_0007
EXPIRY_US = VERSION + 60_000_000
FORMS = [
    ("c1716301 00 00000001 0000000000000000 76", envelope.with_stamp_as_version(b"v"), VERSION, 0),
    ("c1716301 00 00000007 0000000000000000 76", envelope.with_version(b"v", VERSION, expires=False), VERSION - 99, 0),
    (
        "c1716301 00 00000000 4006640000000007 76",
        envelope.with_version(b"v", VERSION, expires=True),
        VERSION - 99,
        EXPIRY_US,
    ),
]


@pytest.mark.parametrize(("text", "stored", "stamp_us", "expiry_us"), FORMS, ids=["plain", "exact", "exact-ttl"])
def test_a_mark_tells_the_version_and_keeps_value_and_expiry(text, stored, stamp_us, expiry_us) -> None:
    assert stored == bytes.fromhex(text)
    assert envelope.version_in(stored, stamp_us) == VERSION
    assert envelope.version_in(stored, VERSION + 5) == VERSION + 5
    assert astuple(envelope.present(stored, expiry_us, VERSION))[:3] == (envelope.Kind.VALUE, b"v", expiry_us)


def test_other_values_have_no_version() -> None:
    for stored in (b"", b"v", envelope.escape(envelope.with_stamp_as_version(b"v")), envelope.wrap(b"v", 1, EXPIRY_US)):
        assert envelope.version_in(stored, VERSION) == 0
