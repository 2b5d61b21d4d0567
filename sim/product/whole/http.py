"""Requests to an HTTP gateway, which uses the program's client. They skip aiohttp's server."""

import json
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import quote

from multidict import CIMultiDict
from yarl import URL

from quorumcache.client.collections.counter import AMOUNT_MAX
from quorumcache.errors import Misuse, OutcomeUnknown, PermissionDenied, Unavailable
from quorumcache.gateway.http import HttpGateway
from sim.product.whole import collections
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.model import Life, Value
from sim.product.whole.records import VALUES
from sim.product.whole.values import put

ACTIONS: Final = Actions()
_ERRORS: Final = {400: Misuse, 403: PermissionDenied, 503: Unavailable, 504: OutcomeUnknown}


async def _ask(
    run: ActionRun, method: str, query: str = "", body: bytes = b"", once: str = "", name: str = "http"
) -> Any:
    """Return the body of the answer, or MISSING. Raises as `_answer` does."""
    answer = await _answer(run, method, query, body, {"Idempotency-Key": once} if once else {}, name)
    return MISSING if answer.status == 404 else answer.body


async def _answer(
    run: ActionRun, method: str, query: str, body: bytes, headers: dict[str, str], name: str = "http"
) -> Any:
    """Return the gateway's answer. Raises the error that its status stands for."""

    async def parts() -> AsyncIterator[bytes]:
        yield body

    client = run.program.within("default")
    gateway = run.program.kept(name, lambda: HttpGateway(client, host="127.0.0.1", port=0))
    path = f"/v1/{run.family.space}/{quote(run.key.name)}?{query}"
    request: Any = SimpleNamespace(method=method, host="localhost", raw_path=path, rel_url=URL(path, encoded=True))
    request.match_info = {"namespace": run.family.space}
    request.headers = CIMultiDict(headers)
    request.content, request.content_length, request.body_exists = SimpleNamespace(iter_any=parts), len(body), True
    answer: Any = await gateway._guard(request, gateway._key)
    if answer.status >= 400 and answer.status not in (404, 412):
        raise _ERRORS.get(answer.status, AssertionError)(answer.text)
    return answer


def _ttl(run: ActionRun) -> tuple[str, Life]:
    life = run.ttl()[1]
    return (f"ttl={life.ttl_s}", life) if life.ttl_s < 10_000 else ("", run.default_life)


@ACTIONS.on(*VALUES, weight=0.5, place="task")
async def _get(run: ActionRun) -> None:
    found = await _ask(run, "GET")
    run.saw(run.key, found, lambda old: found == (MISSING if old is None or old.content is None else old.content))


@ACTIONS.on(*VALUES, place="task")
async def _value(run: ActionRun) -> None:
    if run.flip(0.2):
        await _get(run)
    elif run.flip(0.2):
        with run.writing(put(run, run.key, MISSING)):
            await _ask(run, "DELETE")
    else:
        content, (query, life) = run.content(), _ttl(run)
        with run.writing(put(run, run.key, content, life)):
            await _ask(run, "PUT", query, content)


@ACTIONS.on("exact", weight=2, place="task")
async def _if_unchanged(run: ActionRun) -> None:
    """Read a key, and replace or delete it with its ETag as the condition."""
    with run.part() as reading:
        found = await _answer(reading, "GET", "", b"", {})
        seen = found.body if found.status == 200 else None
        reading.saw(run.key, seen, lambda old: seen == (old and old.content))
    condition = {"If-None-Match": "*"} if seen is None else {"If-Match": found.headers["ETag"]}
    await run.work(run.draw.choice((0, 0, 0.05)))
    content, (query, life) = run.content(), _ttl(run)
    made = None if run.flip(0.2) else Value(content, life)

    def fits(old: Value | None) -> bool:
        return bool(seen == (old and old.content))

    with run.part() as writing:
        text = f"from {seen!r:.40} to {made and content!r:.40} for {life.ttl_s}"
        with writing.writing(step := writing.may(run.key, text, lambda old: made if fits(old) else old)):
            request = ("DELETE", "", b"") if made is None else ("PUT", query, content)
            answer = await _answer(writing, *request, condition)
    if is_written := answer.status == 204:
        step.overwrites = True
    else:
        step.effects = {}
    if is_written or seen is None:  # The model knows no versions, and a value that has returned gets 412 too.
        run.found(step, answer.status, lambda old: fits(old) == is_written)


@ACTIONS.on("counters", place="task")
async def _count_once(run: ActionRun) -> None:
    """A request with an Idempotency-Key counts once, however often it is sent, and to whichever gateway."""
    if (amount := 1 << len(run.key.known)) <= AMOUNT_MAX // 2:
        run.key.known.append(amount)
        (query, life), once = _ttl(run), f"{run.key.name} {amount}"
        step = collections.put_field(run, amount, True, life)
        send = partial(_ask, run, "PATCH", query, b"%d" % amount, once)
        second = "other http" if len(run.key.known) % 2 else "http"
        with suppress(OutcomeUnknown), run.writing(step):
            try:
                await send()
            except Unavailable:
                await send(second)
        await send(second)  # It settles no step if it is refused, because an earlier request may have written.
        if not step.is_certain:
            with run.writing(step):
                run.tell("the repetition confirms it")
    with run.part() as reading:
        found = await _ask(reading, "GET")
        collections.saw_all(reading, run.key, 0 if found is MISSING else json.loads(found)["value"])
