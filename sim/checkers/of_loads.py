"""Names for the properties that the loads in sim/engine/loads/ check themselves. Each needs a feature."""

from __future__ import annotations

from typing import Final

from sim.checkers.base import Checker


class _OfLoad(Checker):
    needs: tuple[str, ...] = ()

    @property
    def applies(self) -> bool:
        """See `Checker.applies`."""
        return all(feature in self.view.features for feature in self.needs)


class Watches(_OfLoad):
    """A watch reports only real changes, and each complete write, a newer one, or a gap."""

    name, needs = "watch", ("watch",)


class Audits(_OfLoad):
    """No proof, cross-check or testimony convicts a correct node or writer."""

    name, needs = "audit", ("audit",)


class Fills(_OfLoad):
    """A fill loses against each write that began after its computation."""

    name, needs = "fills", ("leases",)


class Silence(_OfLoad):
    """A client proposes nothing to a group with too many silent nodes."""

    name, needs = "silence", ("sessions", "exact")


class Increments(_OfLoad):
    """Each increment counts once, and returns a total of its own."""

    name, needs = "increments", ("increments", "exact")


class Evictions(_OfLoad):
    """A node keeps and can prove each tombstone for its whole life. Liars cannot make the nodes seem full."""

    name, needs = "evictions", ("evictions", "exact")


class Rights(_OfLoad):
    """Nobody reads or writes without the right."""

    name, needs = "rights", ("rights",)


class Drafts(_OfLoad):
    """Each draft is a valid successor, and nodes refuse invalid ones."""

    name, needs = "drafts", ("drafts",)


class ConfirmedCopies(_OfLoad):
    """A copy is confirmed only if enough correct nodes have its digest, and it has not expired."""

    name, needs = "copies", ("copies",)


OF_LOADS: Final = (Watches, Audits, Fills, Silence, Increments, Evictions, Rights, Drafts, ConfirmedCopies)
