"""Rows of SQLModel's tables as arguments and results."""

from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel
from pydantic_core import from_json

from raftq.jobs import Jobs


class Row(BaseModel):
    """Like such a table, it reads JSON without validation, and `model_validate` has fewer options."""

    model_config = {"table": True}

    id: UUID

    @classmethod
    def model_validate_json(cls, text, *, by_name=None):
        return cls.model_construct(**from_json(text))

    @classmethod
    def model_validate(cls, data, *, strict=None):
        return super().model_validate(data, strict=strict)


@pytest.mark.parametrize("row_id", [uuid4(), None, "text"], ids=["valid", "unsaved", "invalid"])
def test_a_row_comes_back_as_it_was(row_id):
    jobs = Jobs()

    @jobs.task(name="echo", keep_result=True)
    def echo(row: Row) -> Row:
        return row

    with jobs.testing() as recorded:
        job = echo.enqueue(Row.model_construct(id=row_id))
        recorded.drain()
        assert job.result().id == row_id
