"""With `--log-format json`, each line of a service is one JSON object."""

import json
import logging
from pathlib import Path

import pytest

from quorumcache.cli.logs import service_log
from tests.support.command_line import run


def test_text_and_tracebacks_stay_in_their_line(capsys: pytest.CaptureFixture[str]) -> None:
    with service_log("json"):
        logging.getLogger("x").warning("%s", 'a\n"b"', exc_info=ValueError("c"), extra={"peer": "n1"})
    (line,) = map(json.loads, capsys.readouterr().err.splitlines())
    assert line.pop("time").endswith("+00:00")
    assert line == {"level": "warning", "logger": "x", "message": 'a\n"b"', "peer": "n1", "exception": "ValueError: c"}


@pytest.mark.parametrize("command", ["node", "http", "gateway"])
def test_a_failed_start_is_json_and_keeps_its_exit_code(command: str, tmp_path: Path) -> None:
    code, output = run(command, "--cluster", tmp_path, "--log-format", "json")
    assert (code, json.loads(output)["event"]) == (2, "failed")
