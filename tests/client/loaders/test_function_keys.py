"""The keys of cached results: different calls never share a key, and the key of a call never changes."""

import enum
import functools
import subprocess
import sys
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from importlib.machinery import ModuleSpec
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorumcache import SyncClient
from quorumcache.client.loaders.function_keys import KNOWN_FUNCTIONS_MAX, FunctionKeys, Known
from quorumcache.errors import Misuse
from quorumcache.testing import LocalCluster

SHOP = """
import functools

def load(user, full=False, *tags, limit=10, **more): ...
def nothing(): ...
def one(value): ...

def retried(function):
    @functools.wraps(function)
    def call(*args, **kwargs): ...
    return call

@retried
def fetch(user): ...

class Shop:
    @classmethod
    def kinds(cls): ...

    def price(self, item):
        super().price(item)

class Stall(Shop): ...
"""


def module(name: str, text: str = SHOP, **scope: Any) -> SimpleNamespace:
    """Return the names that a module with this name and text defines."""
    scope["__name__"] = name
    exec(text, scope)
    return SimpleNamespace(**scope)


shop = module("shop.views")


def key(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return FunctionKeys(function, None, Known()).key_of(args, kwargs)


def place(function: Callable[..., Any], *args: Any) -> tuple[Any, Any]:
    return FunctionKeys(function, None, Known()).place_of(args, {})


def text(template: str, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    return FunctionKeys(function, template, Known()).key_of(args, kwargs)


def test_keys_never_change() -> None:
    """These keys must stay the same in all versions, so that stored results are found again."""
    assert key(shop.nothing) == "shop.views.nothing"
    assert key(shop.load, 7) == key(shop.load, user=7, limit=10) == "shop.views.load:5fbf4a7b7498584b5434ac8b4309afe4"
    more = {"x": {"b": 1, "a": [1.5]}}
    assert key(shop.load, 7, True, "a", limit=2, **more) == "shop.views.load:ff1bd2730af59f47e36b8fa35eaabca8"
    assert key(shop.fetch, 7) == "shop.views.fetch:80be59b12b943b91679c5913ecfc8342"
    for value, hashed in (
        (1, "73a7228e7c129bbeab3c2ad50f25cc20"),
        (1.0, "f2d46d35eb238575e72a0fd66b47ffa1"),
        (True, "be9ceed2f92137102d7fb083737a276b"),
        ("1", "03f39671aa3c110c7613471b0bc29d0b"),
        (b"1", "7e281707050124e105a5ca55e155fde2"),
        (None, "7667db628e449970e1eacb05ff47501c"),
        ((1, "a"), "acf190910360d69c1a3140bbd55ff231"),
        ({3, 1}, "7d0a2a5a450fd35efc0ec59d9f217051"),
        ({"a": 2, "b": 1}, "79458c4196cd2288acf3116fde6d2a1b"),
        (1 << 70, "6591126495b0d00d5ae45e50601239ee"),
        (date(2024, 1, 2), "b4753ee3f9dc1a6c2b0080ab308f750d"),
        (Decimal("1.50"), "5663b29bc5c2feeaa28b32868e04eb8f"),
        (UUID(int=1), "5d6e204c316e410927da58326981c1b3"),
        (PurePosixPath("/a"), "cec55e67ba85fef809ddba99e17b0729"),
        (timedelta(1), "70433104291ae078b9c5be819285ef3b"),
    ):
        assert key(shop.one, value) == f"shop.views.one:{hashed}"
    assert text("user:{user}", shop.load, 7) == "user:7"
    assert text("{a}:{b}", lambda a, b: 0, 7, datetime(2024, 1, 2, 12)) == "7:2024-01-02 12:00:00"  # noqa: DTZ001
    assert text("{a}-{b}", lambda a, b: 0, "berlin", date(2024, 1, 2)) == "berlin-2024-01-02"


def test_keys_are_the_same_in_every_process() -> None:
    """Keys are the same in every process, although sets of strings have another order in each."""
    code = """
from quorumcache.client.loaders.function_keys import FunctionKeys, Known
one = lambda tags: tags in {"a", "b", "c"}
tags = {"red", "green", "blue"}
print(FunctionKeys(one, None, Known()).key_of((tags,), {}), FunctionKeys(one, "{tags}", Known()).key_of((tags,), {}))
"""
    said = {
        subprocess.run(
            [sys.executable, "-c", code], env={"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        ).stdout
        for seed in ("1", "2", "3")
    }
    assert len(said) == 1
    assert "{'blue', 'green', 'red'}" in said.pop()


# --- functions of one name ---


def distinct(*keys: Any) -> None:
    assert len(set(keys)) == len(keys), keys


def test_closures_over_different_values_have_different_keys() -> None:
    def report_for(tenant: Any) -> Callable[[], Any]:
        def report() -> Any:
            return tenant

        return report

    distinct(*[key(report_for(tenant)) for tenant in ("a", "b", 1, 1.0, ["a"], {"id": "a"}, SimpleNamespace)])
    assert key(report_for("a")) == key(report_for("a"))

    def without_variables() -> None: ...

    assert key(without_variables).endswith(".<locals>.without_variables")


def test_a_second_closure_is_refused_if_its_object_cannot_be_part_of_a_key() -> None:
    def reports(database: Any) -> Callable[[int], Any]:
        def report(day: int) -> Any:
            return database, day

        return report

    known = Known()
    first, second = SimpleNamespace(), SimpleNamespace()
    with pytest.raises(Misuse, match=r"outer variable database .* give cached\(\.\.\.\) a key"):
        FunctionKeys(reports(first), None, known).check_closure()
    mine = FunctionKeys(reports(first), None, known, "#v1").key_of((1,), {})
    assert FunctionKeys(reports(first), None, known, "#v1").key_of((1,), {}) == mine
    for _ in range(2):
        with pytest.raises(Misuse, match=r"already decorated with another 'database'.* give cached\(\.\.\.\) a key"):
            FunctionKeys(reports(second), None, known, "#v1").key_of((1,), {})
    assert FunctionKeys(reports(second), "second:{day}", known).key_of((1,), {}) == "second:1"
    # With a version, the program says that all its processes use the same database.
    assert FunctionKeys(reports(second), None, Known(), "#v1").key_of((1,), {}) == mine


def test_the_number_of_remembered_functions_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.client.loaders.function_keys.KNOWN_FUNCTIONS_MAX", 3)
    assert KNOWN_FUNCTIONS_MAX >= 1000

    def report_for(tenant: int) -> Callable[[], Any]:
        connection = object()
        return lambda: (tenant, connection)

    known = Known()
    distinct(*[FunctionKeys(report_for(tenant), None, known, "#v1").key_of((), {}) for tenant in range(9)])
    assert len(known) == 3


def test_two_nested_functions_with_one_name_and_different_code_differ_in_their_labels() -> None:
    def make(kind: str) -> Callable[[], str]:
        if kind == "a":

            def load() -> str:
                return "a"
        else:

            def load() -> str:
                return "b"

        return load

    known = Known()
    one, other = (FunctionKeys(make(kind), None, known).place_of((), {}) for kind in "ab")
    assert one.key == other.key
    assert one.label != other.label


def test_lambdas_are_told_apart_by_their_code() -> None:
    distinct(key(lambda x: x + 1, 1), key(lambda x: x + 2, 1), key(lambda x: x - 1, 1), key(lambda x: x.a, 1))
    distinct(*[key(lambda x: [y + 1 for y in x], 1), key(lambda x: [y + 2 for y in x], 1)])
    assert len({key(lambda x: x + 1, 1) for _ in range(2)}) == 1


def test_partials_are_calls_of_their_function() -> None:
    a, b = functools.partial(shop.load, "a"), functools.partial(shop.load, "b", limit=3)
    assert key(a, True) == key(shop.load, "a", True)
    assert key(b) == key(shop.load, "b", limit=3)
    assert key(functools.update_wrapper(b, shop.load)) == key(shop.load, "b", limit=3)
    assert key(b, limit=4) == key(shop.load, "b", limit=4)
    assert text("{user}:{limit}", b) == "b:3"
    assert text("all", functools.partial(shop.one, 1)) == "all"


def test_methods_of_objects_need_a_key_and_those_of_classes_do_not() -> None:
    with pytest.raises(Misuse, match="the argument self of"):
        key(shop.Shop().price, "tea")
    assert text("price:{item}", shop.Shop().price, "tea") == "price:tea"
    distinct(key(shop.Shop.kinds), key(shop.Stall.kinds))
    distinct(key({"a": 1}.get, "a"), key({"a": 2}.get, "a"))

    class Load:
        def __call__(self, user: int) -> None: ...

    with pytest.raises(Misuse, match="the argument self of"):
        key(Load(), 7)
    assert text("user:{user}", Load(), 7) == "user:7"


def test_wrappers_of_different_functions_or_values_have_different_keys() -> None:
    def timed(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            return function(*args)

        return call

    def for_tenant(tenant: str, function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any) -> Any:
            return function(tenant, *args)

        return call

    distinct(key(timed(shop.load), 1), key(timed(shop.one), 1), key(timed(for_tenant("a", shop.one)), 1))
    distinct(key(for_tenant("a", shop.load)), key(for_tenant("b", shop.load)))

    def add(first: int, second: int) -> None: ...

    # The wrapper supplies one of the two arguments.
    distinct(key(for_tenant("a", add), 1), key(for_tenant("a", add), 2))
    with pytest.raises(TypeError, match="missing a required argument"):
        key(shop.load)


def test_recursive_functions_have_keys() -> None:
    def even(number: int) -> bool:
        return number == 0 or odd(number - 1)

    def odd(number: int) -> bool:
        return number != 0 and even(number - 1)

    distinct(key(even, 1), key(odd, 1))

    def count(number: int) -> int:
        return number and 1 + count(number - 1)

    assert key(count, 1).startswith(f"{__name__}.")


def test_functions_of_main_are_told_apart_by_file_name_or_by_code() -> None:
    """Functions of a script have its file name in their keys. In a console, only their labels tell them apart.

    The module's name cannot tell them apart, because it is `__main__` in every script and console.
    """
    one, other = (module("__main__", __file__=f"/srv/{name}.py") for name in ("worker", "report"))
    assert key(one.load, 7) == key(module("worker").load, 7)
    distinct(key(one.load, 7), key(other.load, 7))
    child = module("__mp_main__", __file__="/srv/worker.py")  # multiprocessing gives the module this name.
    assert key(child.load, 7) == key(one.load, 7)
    by_name = module("__main__", __file__="/srv/shop/views.py", __spec__=ModuleSpec("shop.views", None))
    assert key(by_name.load, 7) == key(shop.load, 7)
    cells = [module("__main__", f"def load(user): return {value}").load for value in (1, 2, 2)]
    assert key(cells[0], 7) == key(cells[1], 7)
    assert place(cells[0], 7) != place(cells[1], 7) == place(cells[2], 7)


def test_an_edited_cell_gets_another_label_in_a_notebook_with_a_file() -> None:
    def place_in(file: str, value: int, origin: str = "<cell 1>") -> Any:
        code: Any = compile(f"def load(): return {value}", origin, "exec")
        return place(module("__main__", code, __file__=file).load)

    assert place_in("prices.py", 1) == place_in("prices.py", 1, "<dynamic-code>")
    distinct(place_in("prices.py", 1), place_in("prices.py", 2), place_in("taxes.py", 1))
    assert place_in("prices.py", 1).key == place_in("prices.py", 2).key == "prices.load"


def test_a_default_that_cannot_be_part_of_a_key_is_allowed_unless_it_is_passed() -> None:
    missing = object()

    def load(user: int, database: Any = missing) -> None: ...

    distinct(key(load, 1), key(load, 2), key(load, 1, None))
    with pytest.raises(Misuse, match="the argument database of"):
        key(load, 1, missing)


@pytest.mark.parametrize(
    ("name", "default"),
    [
        *(("shop", x) for x in ("range(N)", "np.float64(N)")),
        *(("__main__", x) for x in ("slice(N)", "Nj", "re.compile('N')")),
        *(("__main__", x) for x in ("np.full(9999, N)", "lambda: N", "[min, max][N]", "[object(), N]")),
    ],
)
def test_another_default_gives_another_result(name: str, default: str) -> None:
    texts = (f"import re\ndef load(x={default.replace('N', digit)}): ..." for digit in "001")
    first, same, other = (place(module(name, text, np=np).load) for text in texts)
    assert first == same != other


@pytest.mark.parametrize("default", ["re.compile('a')", "slice(3)", "1j"])
def test_a_module_keeps_the_keys_that_workers_of_earlier_versions_invalidate(default: str) -> None:
    load = module("shop", f"import re\ndef load(id, x={default}): ...").load
    assert key(load, 7) == "shop.load:2003143dfe0a8f9779529ba0f21b9436"


def test_a_default_that_cannot_be_read_fails_no_call_in_a_notebook() -> None:
    class Tensor:
        shape = (1,)

        def __init__(self, *numbers: int) -> None:
            self.numbers = numbers

        def __repr__(self) -> str:
            return f"tensor({self.numbers[0]})"

        def __array__(self) -> None:
            raise TypeError("the data is on a GPU")

    defaults = Tensor(1), Tensor(1), Tensor(2), Tensor()
    first, same, other, without_text = (place(module("__main__", "def load(x=w): ...", w=w).load) for w in defaults)
    assert first == same
    assert len({first, other, without_text}) == 3


@pytest.mark.parametrize("value", [7, 0.5, True, "text"])
def test_a_scalar_of_numpy_has_the_key_of_its_value(value: Any) -> None:
    one = module("shop").one
    assert key(one, np.array([value])[0]) == key(one, value)


# --- templates ---


def test_a_template_tells_all_arguments_apart() -> None:
    def load(tenant: Any, name: Any) -> None: ...

    assert text("{tenant}:{name}", load, "a", "b") == "a:b"
    assert text("{tenant}::{name}", load, "a", "b:c") == "a::b:c"
    distinct(text("{tenant}:{name}", load, "a:b", "c"), text("{tenant}:{name}", load, "a", "b:c"), "a:b:c")
    distinct(text("{tenant}{name}", load, 1, 23), text("{tenant}{name}", load, 12, 3))
    distinct(text("{tenant}.{name}", load, 1.5, 2), text("{tenant}.{name}", load, 1, 5.2))


_texts = st.text("ab:.", max_size=4)


@given(
    st.sampled_from(["{a}:{b}:{c}", "x{a}:.{b}a{c}", "{a}{b}.{c}", "{a}:{b}:{c}:", "{c}::{a}::{b}"]),
    st.tuples(_texts, _texts, _texts),
    st.tuples(_texts, _texts, _texts),
)
def test_no_two_calls_share_the_key_of_a_template(template: str, one: tuple[str], other: tuple[str]) -> None:
    def load(a: str, b: str, c: str) -> None: ...

    keys = FunctionKeys(load, template, Known())
    assert (keys.key_of(one, {}) == keys.key_of(other, {})) == (one == other)
    begin, pattern = FunctionKeys(load, "x" + template, Known()).all_keys()
    made = FunctionKeys(load, "x" + template, Known()).key_of(one, {})
    assert str(made).startswith(begin)
    assert pattern.fullmatch(str(made).encode())


def test_a_template_refuses_memory_addresses() -> None:
    for value in (shop.Shop(), [shop.Shop()], shop.load, object()):
        with pytest.raises(
            Misuse, match=r"would hold a memory address.* use a stable attribute, such as \{value\.id\}"
        ):
            text("x:{value}", shop.one, value)
    assert text("x:{value}", shop.one, "<Shop object at 0x7f00>") == "x:<Shop object at 0x7f00>"
    assert text("x:{value:>4}:{{}}", shop.one, 7) == "x:   7:{}"
    assert text("x:{value!r}:{value[0]}", shop.one, "ab") == "x:'ab':a"


def test_all_keys_matches_the_results_of_one_function_only() -> None:
    begin, pattern = FunctionKeys(shop.load, None, Known()).all_keys()
    assert begin == "shop.views.load"
    assert pattern.fullmatch(key(shop.load, 7).encode())
    assert not pattern.fullmatch(b"shop.views.load_more:5fbf4a7b7498584b5434ac8b4309afe4")
    for maker, reason in (("{user}:x", "begin with an argument"), (lambda user: "x", "a function of yours")):
        with pytest.raises(Misuse, match=reason):
            FunctionKeys(shop.load, maker, Known()).all_keys()


def test_closures_over_different_lambdas_have_different_keys() -> None:
    def applying(rule: Any) -> Any:
        return lambda: rule(3)

    rules = [lambda x: x + 1, lambda x: x * 9, *(lambda x, n=n: x + n for n in (2, 3))]
    assert len({key(applying(rule)) for rule in rules}) == 4


def test_flags_without_a_name_have_different_keys() -> None:
    class Rights(enum.IntFlag):
        READ = 1

    assert len({key(lambda rights: 0, Rights(bits)) for bits in (0, 1, 2, 4)}) == 4


@pytest.fixture
def idle_client() -> SyncClient:
    cluster = LocalCluster()
    return SyncClient(cluster.signed, key=cluster.writers["default"])


def test_a_function_may_name_types_that_only_type_checkers_import(idle_client: SyncClient) -> None:
    text = "def price(session: Session, item: str = 'tea') -> list[int]: ..."
    exec(compile(text, "<shop>", "exec", dont_inherit=True), scope := {"__name__": "shop"})
    price = idle_client.cached(scope["price"], key="price:{item}", serializer="annotation")
    assert (price.key_of(None), price._cached._operations.serializer.loads(b"[1]")) == ("price:tea", [1])


def test_a_class_method_invalidates_the_key_that_it_reads(idle_client: SyncClient) -> None:
    class Shop:
        @classmethod
        @idle_client.cached(key="page:{kind}")
        def page(cls, kind: str = "new") -> None: ...

        @idle_client.cached(key="{cls.__name__}:{kind}")
        @classmethod
        def own(cls, kind: str = "new") -> None: ...

        @classmethod
        @idle_client.cached(key="{cls.__name__}:{kind}")
        def unknown(cls, kind: str = "new") -> None: ...

    class Stall(Shop): ...

    assert (Shop.page.key_of("old"), Shop().page.key_of()) == ("page:old", "page:new")
    assert (Shop.own.key_of("old"), Stall.own.key_of(), Stall().own.key_of()) == ("Shop:old", "Stall:new", "Stall:new")
    with pytest.raises(Misuse, match="below cached"):
        Stall.unknown.key_of("old")
