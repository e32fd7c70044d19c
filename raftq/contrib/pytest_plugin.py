"""The pytest fixtures `raftq_cluster` and `raftq_client`.

pytest loads this module in every run, so the broker is imported only when a test asks for it.
"""

from collections.abc import Iterator
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from raftq.errors import NotInstalled

try:
    import pytest
except ImportError as missing:
    raise NotInstalled('the fixtures need pytest: run pip install ".[pytest]" in a checkout of raftq') from missing

if TYPE_CHECKING:
    from raftq import Client
    from raftq.embedded.testing import ControlledCluster


@pytest.fixture
def raftq_cluster() -> Iterator["ControlledCluster"]:
    """A new three-node raftq cluster with `url`, `kill_leader(queue)` and `advance(seconds)`.

    RAFTQ_URL points to it during the test. RAFTQ_ADMIN_PASSWORD is unset, so it needs no login.
    """
    from raftq.embedded.testing import ControlledCluster  # noqa: PLC0415

    with TemporaryDirectory(prefix="raftq-") as data, pytest.MonkeyPatch.context() as patch:
        patch.delenv("RAFTQ_ADMIN_PASSWORD", raising=False)
        with ControlledCluster(data=data) as cluster:
            patch.setenv("RAFTQ_URL", cluster.url)
            yield cluster


@pytest.fixture
def raftq_client(raftq_cluster: "ControlledCluster") -> Iterator["Client"]:
    """A blocking `raftq.Client` connected to `raftq_cluster`."""
    with raftq_cluster.client() as client:
        yield client
