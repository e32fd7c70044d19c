"""What tests of proposals begin with."""

import pytest
from proposals_world import Answers

from raftq.log.host.proposals import Proposals


@pytest.fixture
def proposals():
    return Proposals()


@pytest.fixture
def answers():
    return Answers()
