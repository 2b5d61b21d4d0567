"""huey: a consumer runs a task, a scheduled task and a pipeline."""

import os

from huey import PriorityRedisHuey, RedisHuey


def add(a, b):
    return a + b


for kind in (RedisHuey, PriorityRedisHuey):
    huey = kind(kind.__name__.lower(), url=os.environ["PROGRAM_URL"])
    task = huey.task()(add)
    consumer = huey.create_consumer(workers=2)
    consumer.start()
    assert task(1, 2).get(blocking=True) == 3
    assert task.schedule((2, 3), delay=1).get(blocking=True) == 5
    assert huey.enqueue(task.s(1, 1).then(task, 5)).get(blocking=True) == [2, 7]
    consumer.stop(graceful=True)
