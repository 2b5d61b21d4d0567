"""Flask-Limiter: each strategy lets three of eight concurrent requests pass."""

import os
from concurrent.futures import ThreadPoolExecutor

from flask import Flask
from flask_limiter import Limiter
from limits.strategies import STRATEGIES


def check(strategy):
    app = Flask(__name__)
    url = os.environ["PROGRAM_URL"]
    limiter = Limiter(
        lambda: strategy, app=app, default_limits=["3/day"], storage_uri=url, strategy=strategy, headers_enabled=True
    )
    app.get("/")(lambda: "hello")
    with ThreadPoolExecutor(8) as pool:
        codes = sorted(pool.map(lambda _: app.test_client().get("/").status_code, range(8)))
    assert codes == [200] * 3 + [429] * 5, (strategy, codes)
    limiter.reset()
    assert app.test_client().get("/").status_code == 200


for name in STRATEGIES:
    check(name)
