"""Celery with its default settings. With an argument, it adds jobs without end, and notes the confirmed ones."""

import itertools
import time
from pathlib import Path

from celery import Celery
from jobs import NAMES, URL, note
from kombu.exceptions import OperationalError

BACKLOG_MAX = 40

app = Celery("stream_celery", broker=URL)
task = app.task(note)
if not NAMES:
    app.worker_main(["--quiet", "worker", "--concurrency", "2", "--loglevel", "error"])
for number in itertools.count():
    time.sleep(0.02)
    while len(Path("added").read_text().split()) > len(Path("done").read_text().split()) + BACKLOG_MAX:
        time.sleep(0.1)
    try:
        task.delay(str(number))
    except OperationalError:
        continue
    with Path("added").open("a") as file:
        file.write(f"{number}\n")
