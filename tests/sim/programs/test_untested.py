"""A program that was not put to the test does not pass in silence, and Ctrl-C ends a blocking one."""

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import sim


def test_a_program_that_ends_before_its_first_fault_gives_one_warning():
    async def program(cluster):
        await (await cluster.client()).set("key", b"value")

    described = {"timeline": "at 2 s kill n0 n1 n2; at 9 s heal"}
    sweep = partial(sim.sweep, {"program": [program]}, range(2), jobs=1, progress=False)
    for call in (partial(sim.check, program, range(2)), partial(sim.run, program=program), sweep):
        with pytest.warns(sim.NoEffectWarning, match="ended before its first fault") as caught:
            call(**described)
        assert len(caught) == 1


def test_a_program_without_calls_gives_a_warning():
    with pytest.warns(sim.NoEffectWarning, match="has made no call"):
        sim.check(lambda cluster: None, [0])


def plain_generator(cluster):
    yield cluster.sync_client().get("key")


async def async_generator(cluster):
    yield await cluster.client()


async def generator_in_a_process(cluster):
    await sim.process(plain_generator, cluster)


@pytest.mark.parametrize("program", [plain_generator, async_generator, generator_in_a_process])
def test_a_function_with_yield_gives_a_warning(program):
    with pytest.warns(sim.NoEffectWarning, match="generator has a yield"):
        sim.check(program, [0], faults=0)


def test_an_unread_error_in_a_pool_gives_a_warning():
    def program(cluster):
        with ThreadPoolExecutor(2) as pool:
            pool.map(int, "ab")

    with pytest.warns(sim.NoEffectWarning, match="has raised ValueError, and nobody has read that"):
        sim.check(program, [0], faults=0)


def test_an_error_of_a_pool_that_the_program_handles_gives_none():
    def program(cluster):
        with ThreadPoolExecutor(2) as pool:
            results = pool.map(int, "ab")
            failed = pool.submit(int, "c")
        with pytest.raises(ValueError, match="'a'"):
            list(results)
        return type(failed.exception())

    assert sim.check(program, [0], faults=0) == [ValueError]


@pytest.mark.skipif(not hasattr(signal, "pthread_kill"), reason="needs signals for threads")
@pytest.mark.parametrize("calls_before", range(3))
def test_ctrl_c_in_a_blocking_program_raises_keyboard_interrupt(calls_before):
    unwound = []

    def program(cluster):
        cache = cluster.sync_client()
        try:
            for number in range(1000):
                if number == calls_before:
                    signal.pthread_kill(main_thread, signal.SIGINT)
                    sum(x for x in range(500_000))  # The thread still works when the simulation gets the signal.
                cache.set("stock", b"1")
                time.sleep(1)
        finally:
            unwound.append(True)

    main_thread = threading.get_ident()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            sim.check(program, [0], faults=0)
    finally:
        signal.signal(signal.SIGINT, before)
    assert unwound == [True]
