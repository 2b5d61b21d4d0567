"""The handler of an event loop's errors ignores only uvloop's reports about closed TLS connections."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from quorumcache.net.loop_errors import ignore_closed_connections


def _on_handshake_complete() -> None:
    raise ConnectionResetError


def _anywhere_else() -> None:
    raise ConnectionResetError


@pytest.mark.parametrize(("place", "is_logged"), [(_on_handshake_complete, False), (_anywhere_else, True)])
def test_a_reset_is_ignored_only_in_a_handshake(place: Callable[[], None], is_logged: bool) -> None:
    loop = Mock()
    with pytest.raises(ConnectionResetError) as raised:
        place()
    ignore_closed_connections(loop, {"exception": raised.value})
    assert loop.default_exception_handler.called == is_logged
