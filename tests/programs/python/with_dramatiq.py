"""Dramatiq: messages with results and a delay."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

# Every tenth command also runs the broker's maintenance, which is otherwise rare.
broker = RedisBroker(url=os.environ["PROGRAM_URL"], maintenance_chance=100_000)
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["PROGRAM_URL"])))
dramatiq.set_broker(broker)


@dramatiq.actor(store_results=True)
def shout(text):
    return text.upper()


worker = dramatiq.Worker(broker, worker_threads=2)
worker.start()
messages = [*map(shout.send, "abcd"), shout.send_with_options(args=("e",), delay=300)]
assert [message.get_result(block=True, timeout=60_000) for message in messages] == list("ABCDE")
broker.join("default")
worker.stop()
