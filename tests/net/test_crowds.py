"""Handshakes of a crowd take turns, at the node and in a process with many clients."""

import asyncio
import socket
from contextlib import ExitStack

from quorumcache.net import pings
from quorumcache.net.accept_line import AcceptLine
from quorumcache.net.dial_line import TURN_S, line_to
from quorumcache.net.liveness import DIAL_EVERY_S, PATIENT_DIAL_EVERY_S, STALLED_LOOKS, Liveness


async def test_the_newest_connection_is_first_and_one_whose_client_left_gets_no_handshake() -> None:
    served = asyncio.Queue[bytes]()

    async def shake_hands(connection: socket.socket) -> None:
        with connection:
            served.put_nowait(connection.recv(1))

    listening = socket.create_server(("127.0.0.1", 0))
    with ExitStack() as stack:
        clients = [stack.enter_context(socket.create_connection(listening.getsockname())) for _ in range(4)]
        for number, client in enumerate(clients):
            client.send(b"%d" % number)
        clients[2].close()
        line = AcceptLine([listening], shake_hands)
        order = [await served.get() for _ in range(3)]
        await line.stop()
    assert order == [b"3", b"1", b"0"]
    assert listening.fileno() == -1


async def test_links_dial_one_address_in_turn_and_a_silent_attempt_blocks_nobody() -> None:
    line, other = line_to("a:1"), line_to("b:1")
    turns = [line.join() for _ in range(3)]
    assert other.join().done()
    assert [turn.done() for turn in turns] == [True, False, False]
    line.leave(turns[0])
    assert [turn.done() for turn in turns] == [True, True, False]
    await asyncio.wait_for(turns[2], 100 * TURN_S)


def test_attempts_overlap_only_after_a_session_has_fallen_silent() -> None:
    state = Liveness()
    assert state.dial_every_s == PATIENT_DIAL_EVERY_S
    for _ in range(STALLED_LOOKS + 1):
        state.look(heard=0, asked=1, unanswered_bytes=1)
    assert state.dial_every_s == DIAL_EVERY_S


def test_an_idle_link_sleeps_until_its_ping_is_due() -> None:
    state = Liveness()
    for _ in range(2):
        assert not state.look(heard=0, asked=0, unanswered_bytes=0)
    assert not state.quiet_s(unanswered_bytes=1)
    quiet_s = state.quiet_s(unanswered_bytes=0)
    assert pings.IDLE_S / 2 < quiet_s < pings.IDLE_S
    state.slept(quiet_s)
    assert state.look(heard=0, asked=0, unanswered_bytes=0)
