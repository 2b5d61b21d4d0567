"""The lies of Byzantine nodes about epochs (§9), told to clients, administrators and joining nodes.

A lie may use all configurations and seals that were really signed, in any selection and order. It may add signatures
with the adversary's own keys, and forged ones. `two_epochs` and `never_seals` change how a node moves between epochs,
so they are in nodes.py.
"""

from collections.abc import Callable
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config.model import CONFIGURATION_TAG
from quorumcache.core.messages.epochs import Shown, Signed, signed_of
from quorumcache.core.proofs.seals import Seal, seal_string
from sim.protocol.adversary.liar import Liar

_BEFORE_MAX: Final = 4


def _seals(node: Liar, successor: bytes) -> list[Seal]:
    """Return a false list of seals: none, the node's own seal once or many times, or its own with forged ones."""
    draw = node.draw
    own = Seal(node.key.public, node.key.sign(seal_string(node.configuration.digest, successor)))
    forged = [Seal(info.key, draw.randbytes(64)) for info in node.configuration.nodes if info.key != own.node]
    return draw.choice(([], [own], [own] * len(node.configuration.nodes), [own, *forged]))


def _unsealed_step(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Claim that the cluster moved to a successor that is signed but not sealed. The seals are too few or forged."""
    heard = node.conspiracy.successors.get(node.configuration.digest)
    if not isinstance(request, m.Follow) or heard is None:
        return honest
    step = Shown(signed_of(heard), _seals(node, heard.configuration.digest))
    return m.FollowReply(request.id, honest.clock_us, [step], None, [])


def _made_up_epoch(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Show a successor that no administrator signed. Its signature is forged, or made with the node's own key."""
    if not isinstance(request, m.Follow):
        return honest
    draw = node.draw
    document = draw.choice((draw.randbytes(40), b"{}", b"[" * 200, b'{"epoch": 2}'))
    message = CONFIGURATION_TAG + document
    signer = draw.choice((node.configuration.admins[0], node.key.public))
    signed = Signed(document, ((signer, draw.choice((draw.randbytes(64), node.key.sign(message)))),))
    step = Shown(signed, _seals(node, draw.randbytes(32)))
    steps, sealed = ([step], None) if draw.random() < 0.5 else ([], step)
    return m.FollowReply(request.id, honest.clock_us, steps, sealed, [])


def _old_steps(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Leave out steps to later epochs, as if the cluster had not moved."""
    if not isinstance(honest, m.FollowReply):
        return honest
    steps = honest.steps[: node.draw.choice((0, 0, 1))]
    return m.FollowReply(request.id, honest.clock_us, steps, None, [])


def _false_history(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Forge, shorten or reorder the earlier configurations and the steps to later ones."""
    if not isinstance(honest, m.FollowReply):
        return honest
    draw = node.draw
    before = draw.choice((honest.before[::-1], honest.before[1:], [draw.randbytes(60)] * _BEFORE_MAX, [b"{}"]))
    steps = draw.choice((honest.steps, honest.steps[::-1], honest.steps[1:]))
    return m.FollowReply(request.id, honest.clock_us, steps, honest.sealed, before)


def _false_seals(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Answer a request to seal with too few or forged seals, and often claim that the next epoch has begun."""
    if not isinstance(request, m.SealEpoch):
        return honest
    heard = node.conspiracy.successors.get(node.configuration.digest)
    successor = node.draw.randbytes(32) if heard is None else heard.configuration.digest
    return m.SealReply(request.id, honest.clock_us, _seals(node, successor), node.draw.random() < 0.7)


def _says_sealed(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Claim that the epoch has ended, in answer to every read and write."""
    if isinstance(request, (m.Read, m.ReadFull, m.Prepare, m.Commit, m.VoteAll, m.LockAll, m.CommitAll, m.Report)):
        return m.Reject(request.id, honest.clock_us, m.SEALED, "so it says")
    return honest


def _empty_report(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Tell joining and recovering nodes that the shard is empty, with a floor of 0."""
    if isinstance(request, m.Report):
        return m.ReportReply(request.id, honest.clock_us, 0, [], False)
    return honest


def _old_report(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Report the oldest known entries to joining and recovering nodes, with their valid certificates."""
    if not isinstance(request, m.Report):
        return honest
    known = node.conspiracy.entries
    here = [
        slot
        for slot in sorted(known)
        if known[slot] and slot > request.after and node.configuration.shard_of(slot) == request.shard
    ]
    return m.ReportReply(request.id, honest.clock_us, 0, [known[slot][0] for slot in here], False)


def _two_epochs(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Go on answering in epochs that the node has sealed."""
    return honest


def _never_seals(node: Liar, source: int, request: m.Request, honest: m.Reply) -> m.Reply | None:
    """Reject each request to seal an epoch, and never ask about later epochs."""
    return honest


EPOCH_LIES: Final[dict[str, Callable[[Liar, int, m.Request, m.Reply], m.Reply | None]]] = {
    "unsealed_step": _unsealed_step,
    "made_up_epoch": _made_up_epoch,
    "old_steps": _old_steps,
    "false_history": _false_history,
    "false_seals": _false_seals,
    "says_sealed": _says_sealed,
    "empty_report": _empty_report,
    "old_report": _old_report,
    "two_epochs": _two_epochs,
    "never_seals": _never_seals,
}
