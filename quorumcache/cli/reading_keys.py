"""Chooses the key for commands and servers that only read."""

from __future__ import annotations  # noqa: TID251

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from quorumcache.cli.options import read_key
from quorumcache.errors import KeyFileError, Misuse

if TYPE_CHECKING:
    from quorumcache.wire.keys import SigningKey


def key_for_reading(cluster: Path | None, key: Path | None, names: Iterable[str | None] = ()) -> SigningKey | None:
    """Return the key that the user named, or else the one beside the cluster file that may read most of `names`.

    `names` are namespaces. None stands for the first one, and an empty list for all. Return None if no key is needed,
    or none is there. Raises KeyFileError for the user's file.
    """
    from quorumcache.files.founding import read_cluster_file

    if key is not None or cluster is None or not (found := list(_keys_beside(cluster))):
        return read_key(key)
    configuration = read_cluster_file(cluster).configuration
    every = [space.name for space in configuration.namespaces]
    wanted = [each for name in names for each in ([name] if name else every[:1])] or every

    def count_readable(candidate: SigningKey | None) -> int:
        public = b"" if candidate is None else candidate.public
        return sum(configuration.rights_table.may_read_all(public, name) for name in wanted)

    return max([None, *found], key=count_readable)


def read_only_key(cluster: Path, key: Path | None) -> SigningKey | None:
    """Return the key for a server with --read-only: the user's or one beside the cluster file, if it cannot write.

    Return None if there is no such key. Raises Misuse if the server could then read nothing, and KeyFileError.
    """
    from quorumcache.core.config.parts import ANYONE
    from quorumcache.files.founding import read_cluster_file

    configuration = read_cluster_file(cluster).configuration
    if (given := read_key(key)) is not None and given.public in configuration.read_only_keys:
        return given
    if (found := read_only_key_beside(cluster)) is None and all(
        space.readers != ANYONE for space in configuration.namespaces
    ):
        problem = "there is none" if key is None else "the cluster file does not list the given key as one"
        raise Misuse(
            f"--read-only needs a read-only key in this cluster, and {problem}. Name keys/read-only.key of the "
            "cluster's directory with --key, or add such a key: quorumcache admin add-reader"
        )
    return found


def read_only_key_beside(cluster: Path) -> SigningKey | None:
    """Return a key from beside the cluster file that this file lists as read-only, or None."""
    from quorumcache.files.founding import read_cluster_file

    listed = read_cluster_file(cluster).configuration.read_only_keys
    return next((key for key in _keys_beside(cluster) if key.public in listed), None)


def _keys_beside(cluster: Path) -> Iterator[SigningKey]:
    """Yield the clients' keys beside a cluster file, the read-only key first. Skip files that the user cannot use."""
    from quorumcache.files.founding import cluster_file_of, reader_key_path, writer_key_paths
    from quorumcache.files.key_files import read_key_file

    for path in (reader_key_path(cluster_file_of(cluster).parent), *writer_key_paths(cluster)):
        with suppress(KeyFileError):
            yield read_key_file(path, role="writer")
