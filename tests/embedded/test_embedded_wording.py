"""What a `Node` raises, logs and reports names its arguments, and `raftq node` names its flags."""

import ast
import errno
import inspect
import logging
import re
import socket
from pathlib import Path

import pytest
from support.waiting import until

import raftq
from raftq.cli.servers.node import make_node
from raftq.cli.servers.node_settings import NodeSettings, load_settings
from raftq.embedded import Node
from raftq.embedded.argument_wording import ARGUMENTS, in_arguments
from raftq.errors import ClusterMismatch, InvalidArgument

SOURCE = Path(raftq.__file__).parent
NODE_CODE = (
    *(
        "embedded",
        "base/env",
        "log/host",
        "broker/metadata",
        "base/observability",
        "base/placement",
        "broker/queue",
        "log/raft",
    ),
    *("base/security", "broker/server", "log/storage", "base/wire", "base/levels.py", "errors.py"),
)
ANSWERS_TO_COMMANDS = {
    *("embedded/offline_recovery.py", "broker/server/replicas/recover.py", "broker/server/replicas/inspection.py"),
    *(
        "broker/server/admin/abandon.py",
        "broker/server/admin/move_operations.py",
        "broker/server/admin/queue_operations.py",
    ),
    *("broker/server/controller/lost_groups.py", "broker/server/metadata_view.py"),
    *("base/wire/operations/backup_rpcs.py", "base/security/permissions.py", "broker/server/access/user_operations.py"),
}
"""These name the flags of other commands, to the client or the offline tool that has asked."""


def flags_in(text):
    """The flags outside the shell commands that the text suggests."""
    prose = re.sub(r"`raftq .*?`|: raftq [^;]*", "", text)
    return re.findall(r"(?<![\w-])--[a-z][a-z-]*", prose)


def sentences_of(path):
    """The strings of a module that have a space, except docstrings. Each field of an f-string is a 1."""
    tree = ast.parse(path.read_text())
    skipped = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            skipped.update(node.values)
            yield "".join(v.value if isinstance(v, ast.Constant) else "1" for v in node.values)
        elif isinstance(node, ast.Constant) and node not in skipped and " " in str(node.value):
            yield str(node.value)


def test_no_sentence_of_a_node_keeps_a_flag():
    paths = [p for part in NODE_CODE for p in (SOURCE / part, *(SOURCE / part).rglob("*.py"))]
    assert all((SOURCE / part).exists() for part in NODE_CODE)
    paths = [path for path in paths if path.parent.name != "launcher"]  # Only commands use it.
    left_out = {*ANSWERS_TO_COMMANDS, "embedded/argument_wording.py"}
    sentences = [
        (path.name, sentence)
        for path in paths
        if path.is_file() and str(path.relative_to(SOURCE)) not in left_out
        if re.search("--[a-z]", path.read_text())
        for sentence in sentences_of(path)
        if " " in sentence and flags_in(sentence)
    ]
    assert len(sentences) > 40
    assert [(name, text) for name, text in sentences if flags_in(in_arguments(text))] == []


def test_every_flag_with_an_argument_is_translated_to_it():
    parameters = set(inspect.signature(Node).parameters)
    assert {argument.partition("[")[0] for argument in ARGUMENTS.values()} <= parameters
    for name in parameters & set(NodeSettings.__struct_fields__) - {"labels"}:
        assert in_arguments(f"set --{name.replace('_', '-')}.") == f"set `{name}`."


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("with --groups 3, or", "with `groups=3`, or"),
        ("with: --peer-advertise a:7500", 'with: `peer_advertise="a:7500"`'),
        ("run: raftq cluster configure --groups 2", "call `client.cluster.configure(groups=2)`"),
        ("`raftq cluster recover --data DIR`, not --data", "`raftq cluster recover --data DIR`, not `data`"),
        ("node '--data' has /srv/--data and a--join", "node '--data' has /srv/--data and a--join"),
    ],
)
def test_values_commands_and_names_stay_intact(text, expected):
    assert in_arguments(text) == expected
    assert in_arguments(expected) == expected


@pytest.mark.parametrize(
    ("given", "argument", "flag"),
    [
        ({"seeds": "n2", "listen": "127.0.0.1:7400"}, "seeds", "--seeds"),
        ({"seeds": "n1", "listen": "127.0.0.1:0"}, "listen", "--listen"),
        ({"tls_cert": "node.pem"}, "tls_key", "--tls-key"),
        ({"advertise": "0.0.0.0"}, "advertise", "--advertise"),
        ({"admin_listen": "7600"}, "admin_listen", "--admin-listen"),
        ({"max_feature_level": 5}, "max_feature_level", "--max-feature-level"),
    ],
)
def test_a_mistake_is_named_as_it_was_written(tmp_path, given, argument, flag):
    given = {"name": "n1", "data": str(tmp_path), "peer_listen": "127.0.0.1:0", **given}
    with pytest.raises(InvalidArgument, match=f"`{argument}`") as embedded:
        Node(**given)
    assert flags_in(str(embedded.value)) == []
    with pytest.raises(InvalidArgument, match=flag):
        make_node(load_settings(None, given))


@pytest.mark.parametrize("run_in", ["thread", "process"])
def test_errors_of_a_start_keep_their_types(tmp_path, run_in):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        for argument in ("listen", "peer_listen", "admin_listen"):
            with pytest.raises(OSError, match=f"in use.*give `{argument}` a free") as caught:
                Node(data=tmp_path / argument, run_in=run_in, **{argument: address}).open()
            assert caught.value.errno == errno.EADDRINUSE
    with pytest.raises(ClusterMismatch, match="its own `data`"):
        Node("other", data=tmp_path / "listen", run_in=run_in).open()
    (tmp_path / "file").touch()
    with pytest.raises(NotADirectoryError, match="`data` must be a writable") as caught:
        Node(data=tmp_path / "file" / "data", run_in=run_in).open()
    assert str(caught.value).count("`data`") == 1


@pytest.mark.parametrize("run_in", ["thread", "process"])
def test_paths_and_names_that_look_like_flags_stay_intact(tmp_path, run_in):
    data, name = tmp_path / "my --data dir", "a --join b"
    with Node(name, data=data), pytest.raises(InvalidArgument, match=re.escape(f"{data} is in use")):
        Node(name, data=data, run_in=run_in).open()
    with pytest.raises(ClusterMismatch, match=f"set `name` to '{name}', and write '{name}=HOST'"):
        Node(data=data, run_in=run_in).open()


def test_an_unreadable_certificate_names_its_file_and_the_arguments(tmp_path):
    missing = tmp_path / "no --tls-key here"
    with pytest.raises(InvalidArgument, match=re.escape(str(missing)) + ".*check `tls_cert`"):
        Node(data=tmp_path, tls_cert=missing, tls_key=missing, tls_ca=missing)


def test_logs_and_reasons_name_arguments(tmp_path, caplog):
    caplog.set_level(logging.INFO, "raftq")
    with Node(data=tmp_path) as node:
        node.ready(seconds=90)
        with pytest.raises(InvalidArgument, match="shared=True"):
            Node(data=tmp_path).open()
    members = {"n1": "127.0.0.1:1", "n2": "127.0.0.1:2"}  # Both are ignored, and never dialled.
    with Node(data=tmp_path, members=members, groups=4) as node:
        until(lambda: "client.cluster.configure(groups=4)" in caplog.text)
        until(lambda: len(node.not_ready()) == 1)  # The queue group may still be electing its leader.
        [reason] = node.not_ready()
    assert "`seeds` in place of `members`" in reason
    assert "the `members` list" in caplog.text
    assert flags_in(caplog.text) == []
