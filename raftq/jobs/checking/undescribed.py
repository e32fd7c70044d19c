"""Finds the waiting jobs whose meaning a deploy could change unnoticed, for the pre-deploy check (`--check`).

A call from release 0.7.0 or from another language has no shapes, which describe the sender's classes. A worker
reads its enums by number and its named tuples by position, so it fits even after those have changed.
"""

from raftq.calls.format import Call
from raftq.jobs.checking.deployment import Incompatibility
from raftq.jobs.core.binding import argument_hints
from raftq.jobs.core.task_options import DeclaredTask
from raftq.jobs.values.shapes import ShapeNode, local_shape


def undescribed_class(task: DeclaredTask, call: Call) -> Incompatibility | None:
    """Report a call that fits its task as unchecked, if it depends on numbers or positions that it does not name."""
    slots = [*(call.typed_arguments or ()), *(call.hinted_arguments or ())]
    if not slots or call.shapes or call.types:
        return None
    hints = argument_hints(task.function, len(call.args), tuple(call.kwargs))
    for slot in slots:
        for node in local_shape(hints[slot], is_extended=False).shape.nodes:
            if _is_numbered(node):
                reason = (
                    f"its sender, such as one of raftq 0.7.0, has not described {node.name}, "
                    "so a change of that class could give the job a wrong value"
                )
                remedy = (
                    "Do not renumber an enum or reorder a named tuple until those jobs have run"
                )
                return Incompatibility("unchecked", "arguments", reason, remedy)
    return None


def _is_numbered(node: ShapeNode) -> bool:
    return node.kind == "NamedTuple" or any(isinstance(each, int) for each in node.members.values())
