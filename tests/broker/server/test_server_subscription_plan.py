"""Coordinators that race and die, with late steps, never leave a subscription in only some partitions."""

import random
from itertools import count

from raftq.broker.server.subscriptions.change_plan import SubscriptionCopy, next_step

PARTITIONS = 3


def coordinator(copies, goal, tokens, in_flight, choose):
    """Reads one partition at a time. Its steps still arrive after it has died."""
    token = 0
    for _ in range(8):
        seen = []
        for number in choose.sample(range(PARTITIONS), PARTITIONS):
            seen.append(copies[number])
            yield
        if (step := next_step(seen, goal, token, is_idle=choose.random() < 0.7)) is None:
            return
        if not token or any(each.token not in {0, token} for each in seen):
            token = next(tokens)
        requests = [(step.action, each, token) for each in step.copies]
        in_flight += requests
        while any(each in in_flight for each in requests):
            yield
        if step.action == "confirm" or any(copies[r[1].partition] != result(*r) for r in requests):
            return


def result(action, copy, token):
    state = {"create": "present", "delete": "absent", "expire": "absent"}.get(action, copy.state)
    return SubscriptionCopy(copy.partition, state, token if action in {"mark", "create"} else 0)


def arrive(copies, action, expected, token):
    if copies[expected.partition] == expected:
        copies[expected.partition] = result(action, expected, token)


def test_a_copy_delivers_only_while_every_partition_has_one():
    whole = 0
    for seed in range(300):
        choose, tokens = random.Random(seed), count(1)
        copies = [SubscriptionCopy(number, "absent", 0) for number in range(PARTITIONS)]
        running, in_flight = [], []
        for _ in range(400):
            if len(running) < 3 and choose.random() < 0.08:
                goal = choose.choice(["create", "create", "complete", "delete", "expire", "recover"])
                running.append(coordinator(copies, goal, tokens, in_flight, choose))
            elif in_flight and choose.random() < 0.3:
                arrive(copies, *in_flight.pop(choose.randrange(len(in_flight))))
            elif running:
                one = choose.choice(running)
                if choose.random() < 0.01 or next(one, "ended"):
                    running.remove(one)
            if any(each.state == "present" and not each.token for each in copies):
                assert all(each.state == "present" for each in copies), seed
                whole += 1
        in_flight.clear()
        for _ in coordinator(copies, "recover", tokens, in_flight, choose):
            while in_flight:
                arrive(copies, *in_flight.pop())
        assert {each[1:] for each in copies} in ({("present", 0)}, {("absent", 0)}), seed
    assert whole > 10_000
