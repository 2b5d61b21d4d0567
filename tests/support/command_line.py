"""Runs the `quorumcache` command inside the test's process."""

from typer.testing import CliRunner

from quorumcache.cli.app import app


def run(*arguments: object) -> tuple[int, str]:
    """Return the exit code and all output of a command. An unexpected exception fails the test."""
    result = CliRunner().invoke(
        app,
        [str(argument) for argument in arguments],
        env={"QUORUMCACHE_CLUSTER": None, "QUORUMCACHE_KEY": None, "COLUMNS": "200"},
        catch_exceptions=False,
    )
    return result.exit_code, result.output
