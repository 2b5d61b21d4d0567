"""A DSN for libpq works with asyncpg, and loses no demand for security."""

import pytest

from quorumcache.client.backing.dsn import dsn_of
from quorumcache.errors import Misuse


def test_options_for_the_client_do_not_reach_the_server() -> None:
    given = "postgres://u@h/d?keepalives=1&options=-c%20a%3Db&connect_timeout=7&gssencmode=disable&sslmode=require"
    assert dsn_of(given) == ("postgresql://u@h/d?options=-c%20a%3Db&sslmode=require", 7)
    assert dsn_of("postgresql:///d?connect_timeout=-1") == ("postgresql:///d", 0)


@pytest.mark.parametrize("option", ["channel_binding=require", "requirepeer=postgres", "connect_timeout=soon"])
def test_an_option_that_cannot_be_obeyed_is_refused_without_the_password(option: str) -> None:
    with pytest.raises(Misuse, match=option.partition("=")[0]) as raised:
        dsn_of(f"postgresql://u:secret@h/d?{option}")
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(("given", "mode"), [("verify-full", "verify-full"), ("true", "require")])
def test_ssl_means_sslmode(given: str, mode: str) -> None:
    assert dsn_of(f"postgresql+asyncpg://h/d?ssl={given}").text == f"postgresql://h/d?sslmode={mode}"


def test_ssl_cannot_weaken_sslmode() -> None:
    with pytest.raises(Misuse, match="both"):
        dsn_of("postgresql://h/d?sslmode=verify-full&ssl=disable")
