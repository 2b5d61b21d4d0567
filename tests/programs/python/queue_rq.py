"""RQ, with a short time to live for its worker, so that the worker sends commands during an outage."""

from jobs import NAMES, URL, note
from redis import Redis
from rq import Queue, Worker

queue = Queue(connection=Redis.from_url(URL))
for name in NAMES:
    queue.enqueue(note, name)
if not NAMES:
    Worker([queue], connection=queue.connection, worker_ttl=18).work()
