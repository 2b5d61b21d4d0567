"""Saves changes so that they also replace the rows whose versions come from a wrong clock."""

from collections.abc import Callable, Container, Sequence

from quorumcache.client.backing.store import Change, Store
from quorumcache.driver.values.arguments import key_bytes
from quorumcache.errors import InvalidKey, InvalidValue, StoreFailed


async def save_last(store: Store, changes: Sequence[Change], is_unordered: Callable[[int], bool]) -> list[Change]:
    """Save `changes`, and return those that were saved, with their last versions.

    If a row has a later version for which `is_unordered` holds, save its change again above that version.
    """
    overtaken = frozenset(map(key_bytes, await store.save(changes) or ()))
    if not overtaken:
        return list(changes)
    late = [change for change in changes if key_bytes(change.key) in overtaken]
    found = await store.load_versions([change.key for change in late]) or {}
    if not (versions := {key: version for key, version in found.items() if is_unordered(version)}):
        return _without(changes, overtaken)

    # A row with a version of this batch may have two spellings of its key. Repeat both, so that the later one wins.
    saved = {change.version: change.key for change in changes if key_bytes(change.key) not in overtaken}
    ahead = {**versions, **{saved[version]: version for version in versions.values() if version in saved}}
    repeated = [change for change in changes if change.key in ahead]
    # The caller's clock stays, so that a wrong time does not spread to other rows.
    again = [change._replace(version=ahead[change.key] + step) for step, change in enumerate(repeated, 1)]
    try:
        still_late = await store.save(again) or ()
    except (InvalidKey, InvalidValue) as error:
        if saved:  # These errors would say that nothing was written.
            raise StoreFailed(f"the database has saved only some of the keys: {error}") from error
        raise
    unchanged = _without(changes, overtaken.union(map(key_bytes, ahead)))
    return unchanged + _without(again, {*map(key_bytes, still_late)})


def _without(changes: Sequence[Change], keys: Container[bytes]) -> list[Change]:
    return [change for change in changes if key_bytes(change.key) not in keys]
