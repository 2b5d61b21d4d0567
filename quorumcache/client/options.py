"""The types by which a type checker knows a client's options and values."""

import os
from typing import TypedDict

from quorumcache.core.config import SignedConfiguration
from quorumcache.driver.namespace.tracing import Trace
from quorumcache.driver.values.arguments import Duration
from quorumcache.driver.values.keyring import DataKeysSource
from quorumcache.driver.values.serializers import SerializerSource
from quorumcache.wire.keys import SigningKey

ClusterSource = str | os.PathLike[str] | SignedConfiguration | None
KeySource = str | os.PathLike[str] | SigningKey | None


class ConnectionOptions(TypedDict, total=False):
    """The options of `Client`, except `key` and `serializer`."""

    agent: str | os.PathLike[str] | None
    namespace: str | None
    connect_timeout: Duration | None
    timeout: Duration
    call_timeout: Duration | None
    compress: bool
    data_keys: DataKeysSource | None
    strict: bool | None
    verify: bool
    outage_loaders_max: int


class ClientOptions(ConnectionOptions, total=False):
    """The options of `Client`, except `key`."""

    serializer: SerializerSource


class NamespaceOptions(TypedDict, total=False):
    """The options of `Client.namespace`, except `serializer`."""

    ttl: Duration | None
    call_timeout: Duration | None
    timeout: Duration | None
    attempts: int | None
    trace: Trace | None
    strict: bool | None
