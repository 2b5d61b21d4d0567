"""Reads the argument `rights` of `LocalCluster` and `sim.check`, and adds what it needs to their configuration."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace

from quorumcache.core.config import NamespaceInfo, RightInfo
from quorumcache.core.config.parts import EVERY_WRITER
from quorumcache.core.config.rights import READ, right_in
from quorumcache.errors import Misuse

#: By writer, texts such as "write:stock/zeta/".
type RightTexts = Mapping[str, str | Sequence[str]]


def rights_in(texts: object) -> tuple[RightInfo, ...]:
    """Return the rights in a dict such as `{"zeta": ["write:stock/zeta/"]}`. Raises Misuse."""
    if not isinstance(texts, Mapping) or not all(isinstance(each, Collection) for each in texts.values()):
        raise Misuse('give the rights by writer, as in rights={"zeta": ["write:stock/zeta/"]}')
    listed = {who: [own] if isinstance(own, str) else own for who, own in texts.items()}
    return tuple(right_in(f"{who}:{text}") for who, own in listed.items() for text in own)


def writers_for(rights: Iterable[RightInfo], writers: Iterable[str]) -> tuple[str, ...]:
    """Return `writers`, and then the further ones that `rights` name."""
    named = (name for right in rights if right.writers != EVERY_WRITER for name in right.writers)
    return tuple(dict.fromkeys([*writers, *named]))


def namespaces_for(
    rights: Sequence[RightInfo], usual: Iterable[NamespaceInfo], given: Sequence[NamespaceInfo]
) -> tuple[NamespaceInfo, ...]:
    """Return the `usual` and the `given` namespaces, and then the further ones that `rights` name.

    A right would have no effect in a namespace that allows everything. So only the `given` ones stay as they are.
    """
    spaces = [*(_closed(space, rights) for space in usual), *given]
    known = {space.name for space in spaces}
    further = dict.fromkeys(right.namespace for right in rights if right.namespace not in known)
    return *spaces, *(_closed(NamespaceInfo(name), rights) for name in further)


def _closed(space: NamespaceInfo, rights: Iterable[RightInfo]) -> NamespaceInfo:
    """Return `space` without readers if a right is for reading it, and without writers if one is for changing it."""
    roles = {role for right in rights if right.namespace == space.name for role in right.may}
    return replace(
        space, readers=() if READ in roles else space.readers, writers=() if roles - {READ} else space.writers
    )
