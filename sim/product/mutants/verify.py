"""Deliberate bugs (mutants) that test the simulator's checks of clients with `verify=True`.

Such a client checks the writer's signature on all that it reads, so it shows no forged value even if all nodes lie.
Each mutant leaves out one of the client's checks. The test scenario (*workload*) `takeover`, in which all nodes lie
together, must detect each mutant (§4, verified reads).
"""

from quorumcache.client.watch import Watch
from quorumcache.core.client.verifying.answers import CheckedAnswers
from quorumcache.core.client.verifying.authors import AuthorVerifier
from quorumcache.core.client.verifying.coordinator import VerifyingCoordinator
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.types.digests import slot_in
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("4, verified reads 2: a fast read does not check the writer's signature", workload="takeover")
def _verify_without_signature(patches: Patches) -> None:
    patches.set(CheckedAnswers, "_check_signature", lambda *arguments: None)


@add("4, verified reads 2: a signed header counts in any slot", workload="takeover")
def _verify_any_slot(patches: Patches) -> None:
    check = CheckedAnswers._check
    patches.set(CheckedAnswers, "_check", lambda self, slot, raw, intents: check(self, slot_in(raw), raw, intents))


@add("4, verified reads 4: q grants replace the writer's right", workload="takeover")
def _verify_trusts_grants(patches: Patches) -> None:
    patches.set(AuthorVerifier, "check_header", Verifier.check_header)


@add("4, verified reads 4: a client finishes the lock of any writer", workload="takeover")
def _verify_trusts_locks(patches: Patches) -> None:
    patches.set(VerifyingCoordinator, "_may_finish", lambda self, locked: True)


@add("4, verified reads 5: a checkpoint passes for a field", workload="takeover")
def _verify_shows_checkpoints(patches: Patches) -> None:
    patches.set(VerifyingCoordinator, "_is_readable", lambda self, raw: True)


@add("4, verified reads 6: a watch reports the headers of the nodes' feeds", workload="takeover")
def _verify_trusts_feeds(patches: Patches) -> None:
    patches.set(Watch, "_as_read", lambda self, told, outcome: told)


@add("4, verified reads 5: nodes can confirm the copy of a revoked value", workload="takeover")
def _verify_keeps_revoked_copies(patches: Patches) -> None:
    patches.set(VerifyingCoordinator, "_drop_revoked", lambda self, copies, wanted: False)
