"""The queue of plans to reap drops void plans in small steps, and loses no other."""

import random
from types import SimpleNamespace
from typing import Any

from quorumcache.core.node.store.reap_queue import CLEANED_EACH, Plan, ReapQueue


def test_plans_come_in_order_while_the_queue_is_cleaned() -> None:
    draw, queue, current = random.Random(1), ReapQueue(), dict[bytes, Any]()
    for now_us in range(6000):
        plan = Plan(now_us + draw.randrange(9000), b"%d" % draw.randrange(100), b"%d" % now_us)
        current[plan.slot] = SimpleNamespace(digest=plan.entry_digest, plan=plan)
        count = len(queue)
        queue.add(plan, current)
        assert count - CLEANED_EACH <= len(queue) < 1500
        while due := queue.take_due(now_us):
            assert due.due_us == now_us - 1
            if due.slot in current and current[due.slot].plan is due:
                del current[due.slot]
        assert all(each.plan.due_us >= now_us for each in current.values())
    assert {each.plan for each in current.values()} <= set(queue)
