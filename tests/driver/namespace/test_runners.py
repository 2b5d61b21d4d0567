"""Clients with options of their own: a namespace, a time to live, a deadline, more attempts, or a trace."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from quorumcache.client import Client, OpenTelemetry
from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Failed, Missed, Outcome, Written
from quorumcache.core.model import slot_parts
from quorumcache.driver.namespace.runners import DirectRunner
from quorumcache.driver.runtime.tokens import Token
from quorumcache.errors import DeadlineExceeded, InvalidValue, Misuse, OutcomeUnknown, Unavailable
from quorumcache.testing import LocalCluster
from tests.support.agents import with_sessions

DOWN = Failed(UNAVAILABLE, "2 of 4 nodes answered")


class Script:
    """Ends operations with the given outcomes, in place of the core. With None, an operation never ends."""

    def __init__(self, *outcomes: Outcome | None) -> None:
        self.outcomes = list(outcomes)
        #: The key of each operation that began.
        self.calls: list[bytes] = []

    def begin(self, slot: bytes, token: Token) -> None:
        self.calls.append(slot_parts(slot)[1])
        if (outcome := self.outcomes.pop(0)) is not None:
            token.set_result(outcome)


def scripted(client: Client, monkeypatch: pytest.MonkeyPatch, script: Script, **options: Any) -> Client:
    core = type(with_sessions(client)._engine._core)
    monkeypatch.setattr(core, "read", lambda _, slot, token, **named: script.begin(slot, token))
    monkeypatch.setattr(core, "write", lambda _, slot, *rest, **named: script.begin(slot, rest[3]))
    return client.namespace(**options)


async def test_options_are_inherited_and_can_be_changed(client: Client) -> None:
    hour = client.namespace(ttl=3600)
    await hour.set("k", b"v")
    assert 3000 < (await client.ttl("k") or 0) <= 3600
    await hour.set("k", b"v", ttl=10)
    assert (await client.ttl("k") or 0) <= 10
    strict = hour.namespace("default", serializer="str", timeout=5.0)
    await strict.set("k", "text")
    assert await client.get("k") == b"text"
    assert (await client.ttl("k") or 0) > 3000
    assert await hour.get_or_set("made", lambda: b"v") == b"v"
    for options in ({"ttl": -1}, {"timeout": 0}, {"timeout": float("nan")}, {"attempts": 0}, {"attempts": 1.5}):
        with pytest.raises((Misuse, InvalidValue)):
            client.namespace(**options)
    with pytest.raises(Misuse, match="no namespace 'none'"):
        client.namespace("none")


async def test_a_serializer_that_makes_no_bytes_is_refused_before_anything_is_queued(client: Client) -> None:
    wrong: Any = json  # The module `json` is not a valid serializer, because its `dumps` returns text.
    with pytest.raises(InvalidValue, match="returned a str"):
        await client.namespace(serializer=wrong).set("k", 1)
    await client.set("k", b"v")


async def test_only_operations_without_effect_are_retried(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script(DOWN, DOWN, Missed(4))
    assert await scripted(client, monkeypatch, script, attempts=3).get("k") is None
    assert len(script.calls) == 3
    script = Script(DOWN, DOWN, DOWN)
    with pytest.raises(Unavailable, match="2 of 4"):
        await scripted(client, monkeypatch, script, attempts=3).set("k", b"v")
    script = Script(Failed(UNKNOWN, "not confirmed"))
    with pytest.raises(OutcomeUnknown):
        await scripted(client, monkeypatch, script, attempts=3).set("k", b"v")
    assert len(script.calls) == 1
    # Of many keys, only the failed ones are tried again.
    script = Script(Written(b""), DOWN, Written(b""), DOWN, Written(b""), Written(b""))
    await scripted(client, monkeypatch, script, attempts=3).set_many({"a": b"", "b": b"", "c": b"", "d": b""})
    assert script.calls == [b"a", b"b", b"c", b"d", b"b", b"d"]


async def test_a_nodes_text_in_an_error_has_no_control_characters(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = Script(Failed(UNAVAILABLE, "node 3: busy\nroot logged in\x1b[2J"))
    with pytest.raises(Unavailable) as told:
        await scripted(client, monkeypatch, script).get("k")
    assert str(told.value) == "node 3: busy?root logged in?[2J"


async def test_a_deadline_says_whether_anything_may_have_happened(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(DeadlineExceeded, match=r"no result within 0\.02 s"):
        await scripted(client, monkeypatch, Script(None), timeout=0.02).get("k")
    with pytest.raises(OutcomeUnknown, match="may take effect or not"):
        await scripted(client, monkeypatch, Script(None), timeout=0.02).set("k", b"v")
    monkeypatch.setattr("quorumcache.driver.namespace.runners.RETRY_PAUSE_S_MIN", 30.0)
    monkeypatch.setattr("quorumcache.driver.namespace.runners.RETRY_PAUSE_S_MAX", 30.0)
    with pytest.raises(DeadlineExceeded, match="2 of 4 nodes answered"):
        await scripted(client, monkeypatch, Script(DOWN), timeout=0.02, attempts=2).set("k", b"v")


async def test_the_deadline_of_set_many_gives_each_failed_key_its_own_error(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.driver.namespace.runners.RETRY_PAUSE_S_MIN", 30.0)
    monkeypatch.setattr("quorumcache.driver.namespace.runners.RETRY_PAUSE_S_MAX", 30.0)
    script = Script(Written(b""), DOWN, Failed(UNKNOWN, "not confirmed"))
    with pytest.raises(OutcomeUnknown) as told:
        await scripted(client, monkeypatch, script, timeout=0.02, attempts=2).set_many({"a": b"", "b": b"", "c": b""})
    assert {key: type(error) for key, error in told.value.failed.items()} == {"b": Unavailable, "c": OutcomeUnknown}


async def test_a_client_without_options_neither_retries_nor_traces(client: Client) -> None:
    for plain in (client, client.namespace(ttl=5), client.within("default")):
        assert type(plain._operations.runner._runner) is DirectRunner


class Told:
    """A trace that records what it is told."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    @contextmanager
    def operation(self, name: str, namespace: str, keys: int) -> Iterator[Callable[[str], None]]:
        try:
            yield lambda word: self.lines.append(f"{name} {namespace} {keys} {word}")
        except Exception as error:
            self.lines.append(f"{name} {namespace} {keys} {type(error).__name__}")
            raise


async def test_a_trace_is_told_of_each_operation(failing_cluster: LocalCluster) -> None:
    client = await failing_cluster.client()
    told = Told()
    traced = client.namespace(trace=told)
    await traced.set("k", b"v")
    await traced.get("k")
    await traced.get_many(["k", "l"])
    await traced.delete_many(["k"])
    await traced.get_or_set("made", lambda: b"v", 60)
    assert told.lines[:4] == [
        "write default 1 written",
        "read default 1 found",
        "read_many default 2 mixed",
        "write_many default 1 written",
    ]
    assert told.lines[4:6] == ["read default 1 missed", "load default 1 loaded"]
    with pytest.raises(ZeroDivisionError):
        await traced.get_or_set("fails", lambda: 1 // 0)
    assert told.lines[-1] == "load default 1 ZeroDivisionError"
    for node in (2, 3):
        await failing_cluster.kill(node)
    with pytest.raises(Unavailable):
        await traced.get("k")
    assert told.lines[-1] == "read default 1 unavailable"


async def test_opentelemetry_gets_spans_without_keys_or_values(client: Client) -> None:
    pytest.importorskip("opentelemetry.sdk", reason='pip install "quorumcache[opentelemetry]" opentelemetry-sdk')
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    traced = client.namespace(trace=OpenTelemetry(provider))
    with provider.get_tracer("application").start_as_current_span("request") as request:
        await traced.set("secret-key", b"secret-value")
        await traced.get_many(["secret-key", "other"])
    spans = {span.name: span for span in exporter.get_finished_spans()}
    assert list(spans) == ["quorumcache write", "quorumcache read_many", "request"]
    for name in ("quorumcache write", "quorumcache read_many"):
        assert spans[name].parent == request.get_span_context()
        assert spans[name].kind.name == "CLIENT"
    assert dict(spans["quorumcache read_many"].attributes or {}) == {
        "db.system.name": "quorumcache",
        "db.namespace": "default",
        "db.operation.name": "read_many",
        "db.operation.batch.size": 2,
        "quorumcache.outcome": "mixed",
    }
    with pytest.raises(KeyError):
        await traced.get_or_set("missing", lambda: {}["secret-key"])
    load = exporter.get_finished_spans()[-1]
    assert (load.name, load.status.is_ok, (load.attributes or {})["error.type"]) == (
        "quorumcache load",
        False,
        "KeyError",
    )
    assert "secret" not in "".join(span.to_json() for span in exporter.get_finished_spans())
    provider.shutdown()


async def test_without_opentelemetry_its_trace_is_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    import sys

    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(Misuse, match=r"quorumcache\[opentelemetry\]"):
        OpenTelemetry()
