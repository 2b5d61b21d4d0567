"""Decides which jobs share a batch: those with a common key or chain, as far as the batch may grow."""

from collections.abc import Hashable
from typing import Final

from quorumcache.redis_store.executor.job import CommandJob
from quorumcache.redis_store.executor.reserve import Shortage
from quorumcache.redis_store.keyspace.view import Name

#: A batch takes no further job if it has this many jobs or keys.
BATCH_MAX: Final = 256


class JobGroup:
    """The jobs of a batch. `holds` has the slots and the jobs' chains that no other batch may use meanwhile."""

    __slots__ = ("change_began_s", "holds", "is_apart", "jobs", "jobs_max", "names")

    def __init__(self) -> None:
        self.jobs: list[CommandJob] = []
        self.names: dict[bytes, Name] = {}
        self.holds: set[Hashable] = set()
        #: The strictest of the jobs' settings with these names.
        self.jobs_max = BATCH_MAX
        self.is_apart = False
        #: When the batch began, if it is a compare-and-set of one key. Otherwise None.
        self.change_began_s: float | None = None


def join(groups: dict[Hashable, JobGroup], job: CommandJob, holds: list[Hashable], shortage: Shortage) -> bool:
    """Put `job` into one group with all jobs that share one of `holds`. Return False if they may not share a batch."""
    found = list({groups[hold]: None for hold in holds if hold in groups})
    if found and not _fits(job, found):
        return False
    # A refused write of one key has an unknown outcome, so its batch cannot be split afterwards. Pops would share the
    # refusals of pushes for as long as these keep coming.
    if found and shortage.has_hit(job.names) and any(_sort_of(each.jobs[-1]) != _sort_of(job) for each in found):
        return False
    group = found.pop() if found else JobGroup()
    for other in found:
        group.jobs += other.jobs
        group.names |= other.names
        group.jobs_max = min(group.jobs_max, other.jobs_max)
        group.is_apart |= other.is_apart
        holds = [*holds, *other.holds]
    group.jobs.append(job)
    group.names |= job.names
    group.holds.update(holds)
    if job.jobs_max is not None:
        group.jobs_max = min(group.jobs_max, job.jobs_max)
    group.is_apart |= job.is_apart
    for hold in holds:
        groups[hold] = group
    return True


def _sort_of(job: CommandJob) -> tuple[bool, bool]:
    """Return whether `job` may add data, and whether it is a single command. A script may do either."""
    return job.is_write and not job.drains, job.is_quick


def _fits(job: CommandJob, found: list[JobGroup]) -> bool:
    size = len(job.names)
    jobs_count = 1
    jobs_max = job.jobs_max or BATCH_MAX
    for group in found:
        if (job.is_apart or group.is_apart) and group.names.keys() != job.names.keys():
            return False
        size += max(len(group.jobs), len(group.names))
        jobs_count += len(group.jobs)
        jobs_max = min(jobs_max, group.jobs_max)
    return size <= BATCH_MAX and jobs_count <= jobs_max
