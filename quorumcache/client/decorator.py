"""`cached(client, ...)`, the decorator for both the asynchronous and the blocking client."""

from typing import Unpack, overload

from quorumcache.client.client import Client
from quorumcache.client.loaders.cached import CachedOptions, Decorator
from quorumcache.client.sync.client import SyncClient
from quorumcache.client.sync.loaders import SyncDecorator


@overload
def cached(client: Client, **options: Unpack[CachedOptions]) -> Decorator: ...


@overload
def cached(client: SyncClient, **options: Unpack[CachedOptions]) -> SyncDecorator: ...


def cached(client: Client | SyncClient, **options: Unpack[CachedOptions]) -> Decorator | SyncDecorator:
    """Keep the results of a function in the cache. `options` are those of `Client.cached`."""
    return client.cached(**options)
