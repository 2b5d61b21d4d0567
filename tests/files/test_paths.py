"""Each path may begin with `~`, and no outbox or queue is left behind in a directory of that name."""

import asyncio
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorumcache import Misuse, SyncClient
from quorumcache.cli.app import app
from quorumcache.client.backing.queue import QueueFiles
from quorumcache.files.founding import read_cluster_file
from quorumcache.files.paths import expanded


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (home := tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(tmp_path)
    return home


def init(directory: str) -> None:
    assert CliRunner().invoke(app, ["init", directory, "--f", "0", "--addresses", "127.0.0.1:1"]).exit_code == 0


def test_commands_clients_outboxes_and_queues_use_the_home_directory(home: Path) -> None:
    init("~/shop")
    with closing(SyncClient("~/shop", key="~/shop/keys/writer-default.key")) as client:
        client.outbox("~/site")
    asyncio.run(QueueFiles("~/queue.db", durability="process", owner="shop").claim().close())
    assert CliRunner().invoke(app, ["outbox", "~/site"]).exit_code == 0
    assert {"shop", "site", "queue.db"} <= {path.name for path in home.iterdir()}
    assert not Path("~").exists()


def test_an_outbox_or_queue_at_the_literal_path_is_refused_with_both_paths(home: Path, tmp_path: Path) -> None:
    init("shop")
    with closing(SyncClient("shop", key="shop/keys/writer-default.key")) as client:
        client.outbox(tmp_path / "~/site")
        with pytest.raises(Misuse, match=f"{home}/site.*{tmp_path}/~/site"):
            client.outbox("~/site")
    (tmp_path / "~/queue.db").touch()
    with pytest.raises(Misuse, match=f"{home}/queue.db.*{tmp_path}/~/queue.db"):
        QueueFiles("~/queue.db", durability="process", owner="shop")


def test_any_other_file_at_the_literal_path_stays_in_use(home: Path) -> None:
    Path("~/data").mkdir(parents=True)
    assert (expanded("~/data"), expanded("~/other")) == ("~/data", f"{home}/other")


def test_two_clusters_in_directories_of_one_name_have_different_ids() -> None:
    directories = [f"{stage}/{'c' * 70}" for stage in ("staging", "production")]
    for directory in directories:
        init(directory)
    assert len({read_cluster_file(Path(each)).configuration.cluster_id for each in directories}) == 2
