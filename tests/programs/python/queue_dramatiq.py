"""Dramatiq with its default settings."""

import signal

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from jobs import NAMES, URL, note

broker = RedisBroker(url=URL)
actor = dramatiq.actor(note, broker=broker)
for name in NAMES:
    actor.send(name)
if not NAMES:
    dramatiq.Worker(broker, worker_threads=2).start()
    signal.pause()
