"""Results that an earlier version has stored still open, and calls keep their keys."""

import dataclasses
import json
import lzma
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
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.values.serializers import serializer_of
from tests.support.equal_data import assert_same
from tests.support.slow_rows import calmly

#: The bytes of `SAMPLES` by serializer and name, and those of a result with `trust` whose writer's key is "WW...W".
STORED = json.loads(lzma.decompress((Path(__file__).parents[2] / "stored" / "results-1.json.xz").read_bytes()))


@pytest.mark.parametrize("serializer", ["data", "arrow"])
def test_stored_values_open(serializer: str) -> None:
    for name, text in STORED[serializer].items():
        assert_same(serializer_of(serializer).loads(bytes.fromhex(text)), SAMPLES[name])


def test_a_stored_result_with_its_origin_is_a_hit() -> None:
    async def program(cluster: Any) -> None:
        client: Client = await cluster.client()
        operations = operations_of(client)
        stored = bytes.fromhex(STORED["origin"]).replace(b"W" * 32, client.writer)
        await operations.write(operations.slot("k"), PUT, stored, 0)
        assert await client.get_or_set("k", lambda: b"miss", trust=["default"]) == b"good"

    calmly(program)


def test_arguments_keep_their_hashes() -> None:
    """If a library changes one, old and new hosts no longer reach each other's results with `invalidate`."""
    config = dataclasses.make_dataclass("Config", ["rate"], frozen=True, module="shop")
    columns = {"a": [1, None], "b": ["x", "y"]}
    values = [pl.DataFrame(columns), pa.table(columns), config(1), np.dtype("<f4"), frozendict(a=1)]
    values.append(sparse.csr_array([[0.0, 1.0]]))
    hashes = [hash_of(Description().form_of(value))[:8] for value in values]
    assert hashes == ["c5b63ba0", "853f0894", "94859da8", "c1a9b928", "d84e454c", "92702508"]
