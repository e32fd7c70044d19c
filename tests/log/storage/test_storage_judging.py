"""What a pass over the log looks at, and how often it asks."""

from compaction_world import judge_by, make

from raftq.log.storage.entry_index import PATCH


def test_what_will_be_released_is_not_packed():
    world = make()
    sequences = {world.log._contents.entries.location(index).segment for index in range(1, 31)}
    for _ in world.log.compaction.passes(judge_by(set()), after=30):
        world.time.run()
    place = world.log._contents.entries.location
    assert {place(index).segment for index in range(1, 31)} == sequences
    assert place(45).segment >= PATCH


def test_a_file_is_judged_by_a_few_questions_and_not_by_one_for_each_batch():
    world = make()
    asked = []

    def judge(*question):
        asked.append(question)
        return []

    for _ in world.log.compaction.passes(judge):
        world.time.run()
    files = {world.log._contents.entries.location(index).segment for index in range(1, 53)}
    assert len(asked) <= len(files)
