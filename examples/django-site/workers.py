"""Serves the site with gunicorn: eight workers without a key, and one agent. One node forges values."""

import secrets
import socket
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from pathlib import Path
from urllib.parse import urlencode

import website
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connections

from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster


def application():
    """Return the site. gunicorn calls this once, and then forks its workers."""
    website.configure(agent="agent.sock", database="site.db")
    call_command("migrate", verbosity=0)
    get_user_model().objects.create_user("ada", password="example")
    connections.close_all()
    return get_wsgi_application()


class Browser:
    def __init__(self, port):
        self.port, self.cookies = port, SimpleCookie({"csrftoken": secrets.token_hex(16)})

    def ask(self, path, **form):
        headers = {
            "Cookie": "; ".join(f"{name}={cookie.value}" for name, cookie in self.cookies.items()),
            "X-CSRFToken": self.cookies["csrftoken"].value,
            "Content-Type": "application/x-www-form-urlencoded",
        }
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=90)) as connection:
            connection.request("POST" if form else "GET", path, urlencode(form), headers)
            response = connection.getresponse()
            for cookie in response.headers.get_all("Set-Cookie", []):
                self.cookies.load(cookie)
            return response.read().decode()


def visit(port, start_agent):
    agent, ada = start_agent(), Browser(port)

    def guess(number):
        return Browser(port).ask("/login", name="bob", password=f"guess {number}")

    def check(situation, allowed):
        with ThreadPoolExecutor(8) as pool:
            assert set(pool.map(ada.ask, ["/"] * 40)) == {"Hello, ada"}
            answers = sorted(pool.map(guess, range(40)))
        assert answers == ["Too many attempts"] * (40 - allowed) + ["Wrong name or password"] * allowed
        print(f"{situation}: Ada is logged in, the guesser is locked out.", flush=True)

    assert ada.ask("/login", name="ada", password="example") == "Welcome"
    check("Eight workers share an agent", website.ATTEMPTS_MAX)
    agent.kill()
    agent.wait()
    start_agent()
    check("It was killed and started again", 0)


def main():
    print("Starting four nodes, an agent and gunicorn ...", flush=True)
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(processes=True, byzantine={0: "forged-value"}))
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (directory / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(directory / "writer.key", cluster.writers["default"], role="writer")

        def start(command, *more, **options):
            words = [sys.executable, "-B", "-m", *command.split(), *more]
            process = stack.enter_context(subprocess.Popen(words, cwd=directory, **options))
            stack.callback(process.terminate)
            return process

        def start_agent():
            agent = start("quorumcache.cli agent -c . --key writer.key --socket agent.sock", stderr=subprocess.PIPE)
            assert any(line.startswith(b"Serving") for line in agent.stderr)
            return agent

        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        gunicorn = f"gunicorn workers:application() --workers 8 --preload --bind fd://{listener.fileno()}"
        start(gunicorn, "--log-level=warning", "--pythonpath", Path(__file__).parent, pass_fds=[listener.fileno()])
        visit(listener.getsockname()[1], start_agent)


if __name__ == "__main__":
    main()
