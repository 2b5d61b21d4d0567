"""Mutants of the rules about expiries (§17), authors (§18) and the ends of keys (§6). Tests catch them."""

from typing import Any

from quorumcache.core.client.exact import draft
from quorumcache.core.client.exact.timely_votes import TimelyVotes
from quorumcache.core.client.fields import full_read
from quorumcache.core.client.fields.last_end import Fate
from quorumcache.core.client.read.callers import Callers
from quorumcache.core.client.read.full import Answer
from quorumcache.core.config import authors
from quorumcache.core.node.handlers.fields import ends
from quorumcache.core.node.store.exact.holds import Holds
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.upkeep.exact.reported_holds import ReportedHolds
from quorumcache.core.proofs import lineage
from sim.base.patches import Patches
from sim.protocol.mutants.base import add


@add("17, expiry 1: a node holds a slot after a vote that prolongs its value")
def _vote_without_hold(patches: Patches) -> None:
    patches.set(Holds, "added_to", lambda self, instance, header, now_us: instance)


@add("17, expiry 2: only votes from before the expiry prolong a value")
def _late_votes_count(patches: Patches) -> None:
    patches.set(TimelyVotes, "is_late", lambda self, time_us: False)


@add("17, expiry 3: only answers from after the expiry vouch for it")
def _early_answers_vouch(patches: Patches) -> None:
    patches.set(Callers, "note_clock", lambda self, clock_us, end_us: None)
    patches.set(Answer, "vouches_for_expiry", lambda self, entry, end_us: not self.is_held)


@add("17, expiry 5: no votes for a prolonging header whose holds end soon")
def _votes_outlast_holds(patches: Patches) -> None:
    patches.set(Holds, "overdue_us", lambda self, header, now_us: 0)


@add("17, expiry 6: a recovering node takes the holds of its peers")
def _holds_not_recovered(patches: Patches) -> None:
    patches.set(ReportedHolds, "admit", lambda self, reporters, f: False)


@add("17, expiry 7: a node lists a key whose expiry is open")
def _open_expiry_not_listed(patches: Patches) -> None:
    patches.set(Instances, "open_expiries", lambda self, slots, now_us: set())


@add("18, authors 1: a value keeps its author when another client stores it")
def _signer_becomes_author(patches: Patches) -> None:
    def claims_for(versions: Any, before: bytes, signer: bytes, *, is_mark: bool) -> list[bytes]:
        return authors.claims_for(versions, before, signer, is_mark=True) if is_mark else []

    patches.set(draft, "claims_for", claims_for)


@add("18, authors 2: a node votes only for claims that name the signer or are inherited")
def _any_claim_gets_votes(patches: Patches) -> None:
    patches.set(lineage, "are_inherited", lambda header, before: True)


@add("6, writer 8: a field is written again only if its generation has lost a race")
def _field_outlives_deletion(patches: Patches) -> None:
    patches.set(full_read, "fate_of", lambda generation, views, q, f: Fate.LOST)


@add("6, writer 8: a node says up to when it may have forgotten an end")
def _forgotten_end_denied(patches: Patches) -> None:
    @patches.around(ends, "last_end")
    def mutant(last_end: Any, *arguments: Any) -> tuple[int, int]:
        return last_end(*arguments)[0], 0
