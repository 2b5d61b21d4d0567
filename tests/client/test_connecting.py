"""Mistaken arguments of a client get fitting advice."""

import pytest

from quorumcache import SyncClient
from quorumcache.errors import ConfigurationError


@pytest.mark.parametrize("address", ["127.0.0.1:7400", "[::1]:7400", "localhost", "redis://:secret@cache.invalid/0"])
def test_an_address_in_place_of_a_directory_names_the_cluster_file(address: str) -> None:
    with pytest.raises(ConfigurationError, match=r"path of its cluster\.toml") as raised:
        SyncClient(address)
    assert "secret" not in str(raised.value)
