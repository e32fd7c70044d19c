"""The order of configuration changes in a move."""

from raftq.log.host.membership_changes import MembershipGoal, next_move_step
from raftq.log.raft import Membership
from raftq.log.raft.changes import first_step

THREE = Membership((1, 2, 3))


def test_new_replicas_vote_together_and_only_once_they_have_caught_up():
    goal = MembershipGoal(admit=(2, 3), promote=(2, 3))
    learning = next_move_step(Membership((1,)), goal, [1])
    assert learning == Membership((1,), (2, 3))
    assert next_move_step(learning, goal, [1, 2]) is None
    assert next_move_step(learning, goal, [1, 2, 3]) == THREE


def test_a_voter_stays_until_a_majority_of_the_others_is_healthy():
    four, goal = Membership((1, 2, 3, 4)), MembershipGoal(remove=(4,))
    assert next_move_step(four, goal, [1, 4]) is None
    assert next_move_step(four, goal, [1, 2]) == THREE


def test_a_leader_with_stale_metadata_cannot_add_a_cancelled_replica():
    present = THREE
    while following := next_move_step(present, MembershipGoal(remove=(9,)), [1, 2, 3]):
        present = first_step(present, following)
    assert present.members() == (1, 2, 3)
    assert next_move_step(present, MembershipGoal(admit=(9,), promote=(9,)), [1, 2, 3, 9]) is None


def test_one_joint_change_passes_a_vote_to_the_new_replica():
    learning = Membership((1, 2, 3), (4,))
    goal = MembershipGoal(promote=(4,), relieve=(3,))
    assert next_move_step(learning, goal, [1, 2, 3]) is None
    joint = first_step(learning, next_move_step(learning, goal, [1, 2, 3, 4]))
    assert joint == Membership((1, 2, 4), (3,), outgoing=(1, 2, 3))
    assert joint.has_quorum({1: True, 2: True})
    assert not joint.has_quorum({1: True, 4: True})


def test_a_voter_is_not_relieved_if_no_other_could_lead_the_change():
    goal = MembershipGoal(promote=(2,), relieve=(1,))
    assert next_move_step(Membership((1,), (2,)), goal, [1, 2]) == Membership((1, 2))
