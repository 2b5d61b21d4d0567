"""Results that an earlier version has stored still open, and calls keep their keys."""

import asyncio
import dataclasses
import json
import lzma
from hashlib import blake2b
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import pyarrow as pa
import pytest
from frozendict import frozendict
from scipy import sparse

from fuzz.data_samples import SAMPLES
from quorumcache import Client
from quorumcache.client.loaders.description import Description, hash_of
from quorumcache.core.model import PUT
from quorumcache.core.types.envelopes import TAGGED
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.values.envelope import wrap
from quorumcache.driver.values.serializers import serializer_of
from tests.support.equal_data import assert_same
from tests.support.slow_rows import calmly

#: The bytes of `SAMPLES` by serializer and name, and those of a result with `trust` whose writer's key is "WW...W".
STORED, LATER = (
    json.loads(lzma.decompress((Path(__file__).parents[2] / "stored" / f"results-{number}.json.xz").read_bytes()))
    for number in (1, 2)
)


@pytest.mark.parametrize("serializer", ["data", "arrow"])
def test_stored_values_open(serializer: str) -> None:
    for name, text in (STORED[serializer] | LATER[serializer]).items():
        assert_same(serializer_of(serializer).loads(bytes.fromhex(text)), SAMPLES[name])


def test_a_stored_result_with_its_origin_is_a_hit() -> None:
    async def program(cluster: Any) -> None:
        client: Client = await cluster.client()
        operations = operations_of(client)
        stored = bytes.fromhex(STORED["origin"]).replace(b"W" * 32, client.writer)
        await operations.write(operations.slot("k"), PUT, stored, 0)
        assert await client.get_or_set("k", lambda: b"miss", trust=["default"]) == b"good"

    calmly(program)


def test_a_stored_result_beside_its_key_is_a_hit() -> None:
    """The label is built as §15 says."""

    async def program(cluster: Any) -> None:
        client: Client = await cluster.client()

        @client.cached(key="k:{text}")
        async def load(text: str) -> bytes:
            return b"miss"

        await asyncio.sleep(1)
        await client.set("k:None", b"other")
        operations, call = operations_of(client), bytes.fromhex(LATER["call"])
        token = operations.slot("k:None") + (await client.read("k:None")).header
        label = TAGGED + call[:4] + blake2b(call + token, digest_size=16).digest()[:12]
        await operations.write(operations.slot(f"k:None~{call.hex()}"), PUT, label + wrap(b"good", 1, 0), 0)
        assert await load("None") == b"good"

    calmly(program)


def test_arguments_keep_their_hashes() -> None:
    """If a library changes one, old and new hosts no longer reach each other's results with `invalidate`."""
    config = dataclasses.make_dataclass("Config", ["rate"], frozen=True, module="shop")
    columns = {"a": [1, None], "b": ["x", "y"]}
    values = [pl.DataFrame(columns), pa.table(columns), config(1), np.dtype("<f4"), frozendict(a=1)]
    values.append(sparse.csr_array([[0.0, 1.0]]))
    hashes = [hash_of(Description().form_of(value))[:8] for value in values]
    assert hashes == ["c5b63ba0", "853f0894", "94859da8", "c1a9b928", "d84e454c", "92702508"]
