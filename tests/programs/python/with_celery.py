"""Celery as broker and store of results: a task, a delay, a chain, a chord and remote control."""

import os
import subprocess
import sys

from celery import Celery, chord

app = Celery("with_celery", broker=os.environ["PROGRAM_URL"], backend=os.environ["PROGRAM_URL"])


@app.task
def add(a, b):
    return a + b


@app.task
def total(numbers):
    return sum(numbers)


if __name__ == "__main__":
    with subprocess.Popen([sys.executable, "-m", "celery", "-A", "with_celery", "worker", "-c", "2"]) as worker:
        try:
            assert add.delay(2, 3).get() == 5
            assert add.apply_async((1, 1), countdown=1).get() == 2
            assert (add.s(1, 2) | add.s(4))().get() == 7
            assert chord(add.s(n, n) for n in range(10))(total.s()).get() == 90
            assert len(app.control.ping(timeout=60, limit=1)) == 1
        finally:
            worker.terminate()
