"""The edges of the excuses for a shared key over which the correct nodes are split (decision 0093)."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from quorumcache.core.model import stamp_of
from sim.base.record import FAILED, MISS, OK, UNKNOWN
from sim.protocol.checkers.blocked import FAILED_CREATION, LATE_BASE, excuse_if_split
from tests.sim.sim_views import ALICE, EVE, SLOT, View
from tests.support import craft

S = 1_000_000
BEGUN_US = 2 * S
LATE_US = BEGUN_US + View().op_time_us + 2 * View().max_skew_us


def node(key: Any = None, *, floor_us: int = 0, once_had: bool = False, lies: bool = False) -> Any:
    slots = SimpleNamespace(keys={SLOT: key} if key else {}, floor_of=lambda slot: floor_us)
    history = SimpleNamespace(times={SLOT: {BEGUN_US: False}} if once_had else {})
    return SimpleNamespace(is_byzantine=lies, node=SimpleNamespace(slots=slots), stored_keys=history)


def key_of(begun_us: int = BEGUN_US, writer: bytes = ALICE, *, newest_us: int = 0, is_deleted: bool = False) -> Any:
    return SimpleNamespace(generation=stamp_of(begun_us, writer, 1), newest_us=newest_us, is_deleted=is_deleted)


def view_of(*correct: Any, lies: bool = True) -> View:
    view = View()
    view.nodes = [*correct, node(lies=lies)]
    return view


def late_base(
    *, writer: bytes = EVE, newest_us: int = LATE_US + 1, is_deleted: bool = False, lies: bool = True
) -> View:
    earlier = node(key_of(S, newest_us=newest_us))
    return view_of(earlier, earlier, node(key_of(writer=writer, is_deleted=is_deleted)), lies=lies)


def failed_creation(*, is_deleted: bool = False, lies: bool = True, **third: Any) -> View:
    holder = node(key_of(is_deleted=is_deleted))
    return view_of(holder, holder, node(**{"floor_us": BEGUN_US} | third), lies=lies)


def excuse(view: View, kind: str = "write", outcome: str = FAILED, **more: Any) -> str:
    op = view.op(kind, 9 * S, 10 * S, outcome=outcome, **{"type": "counter", "base": SLOT} | more)
    return excuse_if_split(view, op)  # type: ignore[arg-type]


@pytest.mark.parametrize(("state", "text"), [(late_base, LATE_BASE), (failed_creation, FAILED_CREATION)])
def test_a_split_excuses_only_failed_changes_and_uncertain_misses(state: Callable[..., View], text: str) -> None:
    assert excuse(state()) == excuse(state(), outcome=UNKNOWN) == excuse(state(), "touch") == text
    assert excuse(state(), "delete", slot=SLOT + b"a field") == text
    assert not excuse(state(), "delete")
    assert not excuse(state(), "read")
    assert not excuse(state(), "read", OK)
    for kind in ("read", "touch"):
        assert excuse(state(), kind, MISS, vouchers=1) == text
        assert not excuse(state(), kind, MISS, vouchers=2)
    for other_type in ("", "exact"):
        assert not excuse(state(), type=other_type)


@pytest.mark.parametrize("state", [late_base, failed_creation])
def test_nothing_is_excused_without_a_lying_node_or_after_a_deletion(state: Callable[..., View]) -> None:
    assert not excuse(state(lies=False))
    assert not excuse(state(is_deleted=True))


def test_a_base_has_to_be_late_and_of_a_lying_writer() -> None:
    assert not excuse(late_base(writer=ALICE))
    assert not excuse(late_base(newest_us=LATE_US))


def test_a_floor_has_to_keep_out_a_key_that_its_node_never_had() -> None:
    assert not excuse(failed_creation(floor_us=BEGUN_US - 1))
    assert not excuse(failed_creation(once_had=True))
    assert not excuse(failed_creation(key=key_of()))


def test_a_key_below_more_than_f_floors_is_not_excused_because_its_holders_give_it_up() -> None:
    assert not excuse(view_of(node(key_of()), node(floor_us=BEGUN_US), node(floor_us=BEGUN_US)))


@pytest.mark.parametrize(("end_us", "text"), [(LATE_US, ""), (LATE_US + 1, FAILED_CREATION)])
def test_a_creation_has_not_failed_if_a_client_used_it_in_time(end_us: int, text: str) -> None:
    view = failed_creation()
    view.op("write", BEGUN_US, end_us, base=SLOT, generation=key_of().generation)
    assert excuse(view) == text


def dropper(base_us: int = BEGUN_US, *, is_stranded: bool = True) -> Any:
    dropped = node()
    dropped.stored_keys.times = {SLOT: {base_us: False}}
    dropped.node.slots.is_stranded = lambda slot: is_stranded
    return dropped


def test_a_dropped_base_has_to_be_late_stranded_and_of_a_lying_writer() -> None:
    """The state of seed 702014695 in the scenario out_of_step."""
    holder = node(key_of(S, newest_us=LATE_US + 1))

    def excuse_for(*nodes: Any, lying_base_us: int = BEGUN_US, lies: bool = True) -> str:
        view = view_of(*nodes, lies=lies)
        view.evil_headers = {craft.craft(SLOT, lying_base_us).raw}
        view.op("write", S, S + 1, base=SLOT, generation=key_of(S).generation)
        return excuse(view, "touch", MISS)

    assert excuse_for(holder, holder, dropper()) == LATE_BASE
    assert not excuse_for(holder, holder, dropper(), lying_base_us=1)
    assert not excuse_for(holder, holder, dropper(), lies=False)
    assert not excuse_for(holder, holder, dropper(is_stranded=False))
    assert not excuse_for(holder, holder, dropper(LATE_US), lying_base_us=LATE_US)
    assert not excuse_for(holder, dropper(), dropper())
    assert not excuse_for(holder, holder, node(lies=True))
