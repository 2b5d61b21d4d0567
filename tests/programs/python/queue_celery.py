"""Celery with its default settings."""

from celery import Celery
from jobs import NAMES, URL, note

app = Celery("queue_celery", broker=URL)
task = app.task(note)
for name in NAMES:
    task.delay(name)
if not NAMES:
    app.worker_main(["--quiet", "worker", "--concurrency", "2"])
