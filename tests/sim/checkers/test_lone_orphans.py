"""The edges of the excuse for an exact key that a lone orphan blocks."""

from types import SimpleNamespace
from typing import Any

import pytest

from sim.protocol.checkers.blocked import _has_lone_orphan
from tests.sim.sim_views import SLOT, View


def node(stamp: bytes, *, is_orphan: bool = True, lies: bool = False) -> Any:
    stored = SimpleNamespace(stamp=stamp, digest=stamp, entry=lambda with_value: SimpleNamespace(certificate=None))
    verifier = SimpleNamespace(is_orphan=lambda certificate, position: is_orphan)
    state = SimpleNamespace(slots=SimpleNamespace(current={SLOT: stored}), verifier=verifier)
    return SimpleNamespace(is_byzantine=lies, down=False, node=state)


@pytest.mark.parametrize("unlike", ["", "no liar", "two holders", "present signers", "a client has seen it"])
def test_only_an_unreported_orphan_at_f_nodes_beside_a_liar_is_excused(unlike: str) -> None:
    view: Any = View()
    view.nodes = [
        node(b"2", is_orphan=unlike != "present signers"),
        node(b"2" if unlike == "two holders" else b"1"),
        node(b"1"),
        node(b"1", lies=unlike != "no liar"),
    ]
    view.exact_history = SimpleNamespace(is_settled=lambda slot, stored: unlike == "a client has seen it")
    assert _has_lone_orphan(view, SLOT) == (not unlike)
