"""huey with its default settings."""

from huey import RedisHuey
from jobs import NAMES, URL, note

huey = RedisHuey("notes", url=URL)
task = huey.task()(note)
for name in NAMES:
    task(name)
if not NAMES:
    huey.create_consumer(workers=2).run()
