"""A gateway that is not ready says why, to probes and in its log."""

import asyncio
import json
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest
from gateway_support import Site, http, until

import raftq
from raftq import errors
from raftq.gateway import app

PASSWORD = "a long password"


@pytest.fixture
def log(monkeypatch):
    monkeypatch.setattr(app, "_log", Mock())
    return app._log


@pytest.mark.cluster
def test_a_revoked_token_and_a_lost_grant_are_named(tmp_path, log):
    def wait_for(status, words):
        def is_reported():
            reply = http("GET", f"{endpoint}/health/ready")
            assert json.loads(reply.text)["ready"] == (reply.status == 200)
            return reply.status == status and words in reply.text

        # The metric comes first, because it must not depend on anybody probing.
        sample = f"raftq_gateway_ready {float(status == 200)}"
        until(lambda: sample in http("GET", f"{endpoint}/metrics").text)
        until(is_reported)

    file = tmp_path / "token"
    with (
        closing(Site(tmp_path / "data", admin_password=PASSWORD)) as site,
        raftq.Client(site.url, user="admin", password=PASSWORD) as admin,
    ):
        admin.create_user("front")
        admin.grant("front", ["admin"])
        token = admin.create_token("front")
        file.write_text(token.secret)
        endpoint = site.gateway(client_options={"token_file": file})
        wait_for(200, '"reasons":[]')
        admin.revoke_token(token.id)
        wait_for(503, "cannot log in")
        assert "cannot log in" in str(log.mock_calls)
        file.write_text(admin.create_token("front").secret)
        wait_for(200, '"reasons":[]')
        admin.revoke("front", ["admin"])
        wait_for(503, "not an administrator")


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (errors.CertificateExpired, "certificates"),
        (errors.ConnectionFailed, "no node"),
        (errors.ClusterMismatch, "restart the gateway"),
        (errors.NoQuorum, "no leader"),
        (errors.Throttled, "log has the error"),
    ],
)
def test_each_outage_is_logged_once_and_probes_see_no_detail(kind, words, log):
    error = kind("raftq://front:hidden@n1.internal:7400")
    checked = app.Readiness(AsyncMock(side_effect=[error, error, None, error]))
    [reason], *others = (asyncio.run(checked.reasons()) for _ in range(4))
    assert others == [[reason], [], [reason]]
    assert words in reason
    assert "n1.internal" not in reason
    assert [call[0] for call in log.mock_calls] == ["warning", "info", "warning"]
    assert log.warning.call_args.kwargs["error"] == "raftq://front:**@n1.internal:7400"
