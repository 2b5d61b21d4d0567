"""RQ: a forking worker runs a job, a job that depends on it, and a job that fails."""

import os

from redis import Redis
from rq import Queue, Retry, Worker

queue = Queue(connection=Redis.from_url(os.environ["PROGRAM_URL"]))
first = queue.enqueue("math.factorial", 5)
second = queue.enqueue("math.gcd", 12, 18, depends_on=first)
failing = queue.enqueue("math.sqrt", -1, retry=Retry(max=1))
assert len(queue) == 2
Worker([queue], connection=queue.connection).work(burst=True, with_scheduler=True)
assert (first.return_value(), second.return_value()) == (120, 6)
assert queue.failed_job_registry.get_job_ids() == [failing.id]
