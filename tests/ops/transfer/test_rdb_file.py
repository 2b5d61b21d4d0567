"""Files that Redis 7.0, Redis 8.8 and Valkey 9.1 wrote, and damaged ones.

A file is read if the PATH has a server that knows its format. Otherwise it has to be refused with that reason.
"""

import gzip
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumcache.errors import InvalidProof, Misuse
from quorumcache.ops.transfer.rdb_file import loaded
from tests.support.redis_gateway import WITH_EXACT
from tests.support.transfers import LATER_MS, SAMPLE, Peer, run_import

SPACES = WITH_EXACT
pytestmark = pytest.mark.asyncio(loop_scope="module")
SAMPLES = Path(__file__).parent / "samples"
WHOLE = (SAMPLES / "redis-7.0.rdb").read_bytes()
#: The opcode for a module's own data, the module's id as a length of 64 bits, and "before the keys".
MODULE_DATA = b"\xf7\x81" + bytes(range(1, 9)) + b"\x02\x01"


@pytest.mark.parametrize("name", ["redis-7.0", "redis-8.8", "valkey-9.1"])
async def test_a_file_arrives_whole(source: Peer, target: Peer, name: str) -> None:
    try:
        await run_import(SAMPLES / f"{name}.rdb", target.address)
    except Misuse as error:
        if name == "redis-7.0" or "Install the version of Redis or Valkey that wrote the file" not in str(error):
            raise
        assert await target.contents() == {}
        return
    await source.run(SAMPLE)
    ours, theirs = await target.contents(), await source.contents()
    for found in (ours, theirs):  # Versions of Redis differ in these bytes, and in how they count read entries.
        del found[0, b"visitors"]
        found[0, b"stream"] = ([group[3] for group in found[0, b"stream"][2][0]], found[0, b"stream"][2][1])
    assert ours == theirs
    assert await target("PFCOUNT", "visitors") == 20
    assert await target("HPEXPIRETIME", "hash", "FIELDS", 1, "code") == [-1 if name == "redis-7.0" else LATER_MS]


@pytest.mark.parametrize(
    ("spoil", "cause"),
    [
        (lambda data: b"", "it is empty"),
        (lambda data: data[:300], "cut off"),
        (gzip.compress, "compressed"),
        (lambda data: b"name,value\n", "does not begin with REDIS"),
        (lambda data: b"*1\r\n$4\r\nPING\r\n", "append-only"),
        (lambda data: data + b"*2\r\n$3\r\nDEL\r\n$4\r\ntext\r\n", "other data after its end"),
        (lambda data: data.replace(b"aof-base\xc0\x00", b"aof-base\xc0\x01"), "without the later changes"),
        (lambda data: data.replace(b"hello", b"jello"), "damaged.*checksum"),
        (lambda data: data[:200] + data[260:], "damaged"),
        (lambda data: b"REDIS0999" + data[9:], "format REDIS0999"),
        (lambda data: data[:9] + MODULE_DATA + data[9:], "data of a Redis module"),
    ],
)
@pytest.mark.usefixtures("redis_socket")
async def test_a_bad_file_is_refused_with_its_cause(
    tmp_path: Path, spoil: Callable[[bytes], bytes], cause: str
) -> None:
    (file := tmp_path / "dump.rdb").write_bytes(content := spoil(WHOLE))
    with pytest.raises((InvalidProof, Misuse), match=cause):
        async with loaded(file, None, print):
            pass
    assert file.read_bytes() == content


async def test_a_missing_server_is_named() -> None:
    with pytest.raises(Misuse, match="needs no-such-server"):
        async with loaded(SAMPLES / "redis-7.0.rdb", "no-such-server", print):
            pass
