"""A filter looks inside an SQS attribute of the type `String.Array`."""

from gateway_world import run

WANTED = ['["a","b"]', ' [1, null, "[{\\"", "\\u0061"] ', '["order.7"]', f'[{"9" * 5_000}, "a"]']
UNWANTED = ['["b","c"]', "[]", '["ab"]', '["a"', '[["a"]]', '"a"', '{"a": 1}', "[" * 50_000]


def test_an_array_matches_if_one_of_its_strings_does():
    async def scenario(gateway):
        await gateway.admin.create_queue("q")
        await gateway.admin.subscribe("q", "billing", filter={"tags": ["a", "order.*"]})
        for value in WANTED + UNWANTED:
            # The types are equally long, so a cache that ignored them would confuse the two.
            for kind in ("String.Other", "String.Array"):
                attributes = {"tags": {"DataType": kind, "StringValue": value}}
                assert "Error" not in await gateway.send("q", kind, MessageAttributes=attributes)
        found = await gateway.admin.receive("q", subscription="billing", max_messages=100)
        assert [each.headers["tags"] for each in found] == WANTED
        assert {each.body for each in found} == {b"String.Array"}

    run(scenario)
