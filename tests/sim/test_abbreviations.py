"""Abbreviated options of the simulator's commands."""

import pytest

from sim.__main__ import main


@pytest.mark.parametrize("command", ["run --w", "seeds --w", "sweep --w", "sweep --pl Riga", "sweep --pl=Riga"])
def test_a_released_abbreviation_has_not_become_ambiguous(command: str) -> None:
    with pytest.raises(SystemExit, match=r"^0$"):
        main([*command.split(), "--help"])
