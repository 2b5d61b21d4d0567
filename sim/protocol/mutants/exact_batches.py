"""Mutants of the requests for many headers (§17, "Together"), at nodes."""

from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.config import Group
from quorumcache.core.model import Grant, Malformed, parse_header
from quorumcache.core.node.handlers.exact import batch as exact_batch
from quorumcache.core.node.handlers.exact import rules as exact
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.exact.instances import Instances
from sim.base.patches import Patches, patched
from sim.protocol.mutants.base import add


def _aim(scheme: str) -> dict[str, Any]:
    """Return the settings in which a Byzantine writer uses only `scheme`."""
    features = {"features_add": ("exact",), "features_drop": ("revoke",)}
    return {**features, "liars": 1, "byzantine_writers": 1, "writer_attacks": (scheme,)}


def _replace_check(patches: Patches, kind: type[m.Request], name: str, check: Any = lambda *_: None) -> None:
    """Replace the function `name` of handlers/exact/batch.py by `check` while a node answers this `kind` of request."""

    @patches.around_answer(kind)
    def mutant(answer: Any, *arguments: Any) -> Any:
        with patched(exact_batch, name, check):
            return answer(*arguments)


@add('17, "Together", rule 1: all headers of a request are of one writer', fast=True, **_aim("batch_of_other_writer"))
def _batch_of_several_writers(patches: Patches) -> None:
    @patches.around(exact_batch, "_proposals")
    def mutant(checked: Any, node: Node, request: m.VoteAll | m.LockAll) -> Any:
        try:
            return checked(node, request)
        except Malformed as error:
            if "several writers" not in str(error):
                raise
        proposals = [exact_batch._proposal_of(request.configuration, request.group, raw) for raw in request.headers]
        return exact.instances_of(node), node.served_group(request.group), proposals


@add('17, "Together", rule 2: a `LockAll` has the writer\'s signature', fast=True, **_aim("batch_with_unsigned_lock"))
def _intents_of_a_batch_not_checked(patches: Patches) -> None:
    def accept(node: Node, request: m.LockAll, proposals: Any) -> Any:
        return exact_batch._together([each.intent for each in proposals])

    _replace_check(patches, m.LockAll, "_signed_intents", accept)


@add('17, "Together", rule 4: each vote covers all headers', fast=True, **_aim("batch_with_borrowed_signatures"))
def _votes_of_a_batch_not_checked(patches: Patches) -> None:
    _replace_check(patches, m.LockAll, "_check_signed")


@add('17, "Together", rule 4: each grant covers all headers', fast=True, **_aim("batch_with_borrowed_signatures"))
def _grants_of_a_batch_not_checked(patches: Patches) -> None:
    _replace_check(patches, m.CommitAll, "_check_signed")


def _check_without_counting(node: Node, group: Group, string: bytes, signed: tuple[Grant, ...]) -> None:
    nodes = node.configuration.nodes
    if not all(node.verifier.is_signed(nodes[each.node].key, string, each.signature) for each in signed):
        raise Malformed("a false signature")


@add('17, "Together", rule 4: a `LockAll` has votes of q nodes', fast=True, **_aim("batch_with_too_few_signatures"))
def _votes_of_a_batch_not_counted(patches: Patches) -> None:
    _replace_check(patches, m.LockAll, "_check_signed", _check_without_counting)


@add('17, "Together", rule 4: a `CommitAll` has grants of q nodes', fast=True, **_aim("batch_with_too_few_signatures"))
def _grants_of_a_batch_not_counted(patches: Patches) -> None:
    _replace_check(patches, m.CommitAll, "_check_signed", _check_without_counting)


@add('17, "Together", rule 7: a node stores a locked header only if the leaf names it', **_aim("rival_batches"))
def _any_lock_is_committed(patches: Patches) -> None:
    @patches.around(exact_batch, "_named")
    def mutant(named: Any, node: Node, instances: Instances, request: m.CommitAll, place: int) -> Any:
        found = named(node, instances, request, place)
        locked = instances.get(request.slots[place]).locked
        if found is not None or locked is None or len(request.slots) == 1:
            return found
        return exact_batch._Named(parse_header(locked.header), b"", locked)


@add(
    '17, "Together", rule 8: the values of a `LockAll` match their headers', fast=True, **_aim("batch_with_other_value")
)
def _values_of_a_batch_not_checked(patches: Patches) -> None:
    _replace_check(patches, m.LockAll, "check_value_of")
