"""Uses the server through the official Python client, and fails if a result is wrong.

    python client.py REVISION http URL TOKEN
    python client.py REVISION stdio PROGRAM ARGUMENTS...

REVISION is "sessions" for the `initialize` handshake, or "stateless" for 2026-07-28 and later.
"""

import asyncio
import json
import os
import sys
from contextlib import AsyncExitStack

import httpx2
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from mcp.types import Implementation, ResourceUpdatedNotification

GRAPH = "memory://knowledge-graph"
ENTITY = {"name": "Café", "entityType": "place", "observations": ["Serves green tea"]}


async def call(client, name, **arguments):
    """Calls a tool. The client validates the result against the tool's output schema."""
    result = await client.call_tool(name, arguments)
    assert not result.is_error, result
    return result.structured_content


async def use_memories(client):
    listed = await client.list_tools()
    assert any(tool.name == "search_nodes" for tool in listed.tools)

    await call(client, "create_entities", entities=[ENTITY])
    matches = await call(client, "search_nodes", query="tea")
    assert matches["entities"][0]["observations"] == ENTITY["observations"], matches

    explained = await call(client, "explain_memories", names=[ENTITY["name"]])
    assert explained["facts"][0]["sources"][0].startswith("python@"), explained

    graph = await client.read_resource(GRAPH)
    assert json.loads(graph.contents[0].text)["entities"][0]["name"] == ENTITY["name"]

    refused = await client.call_tool("open_nodes", {})
    assert refused.is_error


async def write_until(client, notification):
    """The server starts watching in the background, so one write may not be enough."""
    for table in range(1000):
        observation = {"entityName": ENTITY["name"], "contents": [f"Has table {table}"]}
        await call(client, "add_observations", observations=[observation])
        await asyncio.sleep(0.1)
        if notification.done():
            return notification.result()
    raise AssertionError("no notification")


async def main(revision, kind, target, *arguments):
    is_stateless = revision == "stateless"
    update = asyncio.get_running_loop().create_future()

    async def on_message(message):
        if isinstance(message, ResourceUpdatedNotification) and not update.done():
            update.set_result(message.params)

    async with AsyncExitStack() as stack:
        if kind == "http":
            headers = {"Authorization": f"Bearer {arguments[0]}"}
            http = httpx2.AsyncClient(headers=headers, timeout=None, trust_env=False)
            server = streamable_http_client(
                target, http_client=await stack.enter_async_context(http)
            )
        else:
            server = StdioServerParameters(command=target, args=arguments, env=dict(os.environ))

        client = Client(
            server,
            mode="auto" if is_stateless else "legacy",
            client_info=Implementation(name="python", version="1"),
            message_handler=on_message,
        )
        await stack.enter_async_context(client)
        assert (client.protocol_version >= "2026-07-28") == is_stateless, client.protocol_version
        await use_memories(client)

        if is_stateless:
            events = await stack.enter_async_context(client.listen(resource_subscriptions=[GRAPH]))
            event = await write_until(client, asyncio.ensure_future(anext(events)))
        else:
            await client.subscribe_resource(GRAPH)
            event = await write_until(client, update)
        assert str(event.uri) == GRAPH
    print("passed")


asyncio.run(main(*sys.argv[1:]))
