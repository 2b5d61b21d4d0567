"""A backup that is damaged or forged is refused, even if its checksum was made to fit."""

from io import BytesIO

import pytest
from msgspec.structs import replace

from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import InvalidProof
from quorumcache.ops.backup import back_up
from quorumcache.ops.backup_file import BackupWriter, Contents, read_backup
from quorumcache.testing import LocalCluster


@pytest.fixture
async def data() -> bytes:
    """Return a backup of two maps with one field each."""
    async with (
        LocalCluster(tls=False, namespaces=[NamespaceInfo("maps", "map")]) as cluster,
        await cluster.client() as client,
    ):
        for key in "ab":
            await client.map_(key).set("name", b"value")
        writer = BackupWriter(file := BytesIO())
        await back_up(cluster.signed, None, ["maps"], writer, timeout_s=10)
    return file.getvalue()


def verified(data: bytes) -> Contents:
    with read_backup(BytesIO(data)) as backup:
        return backup.verify()


def test_damage_anywhere_is_found(data: bytes) -> None:
    assert verified(data).counts == {"maps": 2}
    for at in range(0, len(data), 29):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            with pytest.raises(InvalidProof):
                verified(damaged)


def test_a_right_checksum_does_not_hide_a_forged_or_misplaced_entry(data: bytes) -> None:
    with read_backup(BytesIO(data)) as backup:
        backup.verify()
        (base, field), (_, of_other_key) = (key.entries for key in backup.keys("maps"))
    forged = replace(field, salted=field.salted[:-1] + b"!")
    for entries in ([base, forged], [base, of_other_key], [base, field, field], [field]):
        writer = BackupWriter(file := BytesIO())
        writer.begin(backup.signed, [], ["maps"], 0)
        writer.add(entries)
        writer.end()
        with pytest.raises(InvalidProof, match=r"forged|out of place"):
            verified(file.getvalue())
