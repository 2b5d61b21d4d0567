"""Visits the site while one node lies, and while another one reboots."""

import website
from django.contrib.auth import get_user_model
from django.core.management import call_command
from django.test import Client

from quorumcache.frameworks.clients import close_all
from quorumcache.testing import LocalCluster

LIAR, REBOOTED = 0, 1


def log_in(browser, name, password):
    return browser.post("/login", {"name": name, "password": password}).status_code


def visit(cluster):
    ada, guesser, thief = Client(), Client(), Client()

    def check(situation):
        assert ada.get("/").content == b"Hello, ada"
        assert log_in(guesser, "bob", "another guess") == 429
        thief.cookies["sessionid"] = old_cookie
        assert thief.get("/").content == b"Hello, stranger"
        print(f"{situation}: Ada is logged in, the guesser is locked out, and the old cookie is useless.", flush=True)

    assert log_in(ada, "ada", "example") == 200
    old_cookie = ada.cookies["sessionid"].value
    ada.post("/logout")
    assert log_in(ada, "ada", "example") == 200
    assert [log_in(guesser, "bob", f"guess {number}") for number in range(4)] == [403, 403, 403, 429]
    check("A node shows old values")
    cluster.run(cluster.make_byzantine(LIAR, "forged-value"))
    check("It forges values")
    assert cluster.run(cluster.lies_told(LIAR)) > 0

    cluster.run(cluster.make_byzantine(LIAR, "honest"))  # Four nodes withstand one fault at a time.
    cluster.run(cluster.kill(REBOOTED))
    check("Another node is killed")
    cluster.run(cluster.restart(REBOOTED))
    check("It has rebooted")


def main():
    print("Starting four nodes ...", flush=True)
    with LocalCluster(processes=True, storage="sqlite", byzantine={LIAR: "stale"}) as cluster:
        website.configure(cluster.signed, cluster.writers["default"])
        call_command("migrate", verbosity=0)
        get_user_model().objects.create_user("ada", password="example")
        try:
            visit(cluster)
        finally:
            close_all()


if __name__ == "__main__":
    main()
