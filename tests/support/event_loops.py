"""Runs a test on the event loops of both asyncio and uvloop. The test's argument `new_loop` makes the loop."""

import asyncio

import pytest
import uvloop

on_both_loops = pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
