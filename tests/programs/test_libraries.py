"""A sample program for each library runs against the gateway, and checks its results.

See docs/reference/redis-gateway.md.
"""

from pathlib import Path

import pytest

from tests.programs.programs import NEEDS_LIBRARIES, PROGRAMS, running
from tests.support.redis_gateway import GatewayProcess

pytestmark = [pytest.mark.slow, NEEDS_LIBRARIES]


@pytest.mark.parametrize("program", sorted(PROGRAMS.glob("*/with_*")), ids=lambda path: path.stem)
def test_a_sample_program_runs(gateway: GatewayProcess, program: Path, tmp_path: Path) -> None:
    with running(program, tmp_path, gateway.port) as process:
        assert process.wait(100) == 0
