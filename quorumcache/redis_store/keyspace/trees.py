"""Opens and stores the values that are trees: lists, sets, sorted sets, hashes and streams."""

from quorumcache.redis_store.keyspace.keys import Keys, Value
from quorumcache.redis_store.structures.tree import Tree


def store(keys: Keys, value: Value, tree: Tree, event: str) -> None:
    """Save `tree` as the content of `value`, and publish `event`. An empty tree deletes the key."""
    if len(tree):
        value.body = tree.save()
        keys.save(value)
        keys.notify(event, value.key)
    else:
        keys.notify(event, value.key)
        _delete(keys, value.key)


def store_result(keys: Keys, value: Value, tree: Tree, event: str) -> None:
    """Do the same as `store` for the destination of a command such as ZUNIONSTORE.

    An empty result does not publish `event`.
    """
    if len(tree):
        store(keys, value, tree, event)
    else:
        _delete(keys, value.key)


def _delete(keys: Keys, key: bytes) -> None:
    if keys.delete(key):
        keys.notify("del", key)
