"""The tools and steps of a coding agent."""

import json
from random import Random

from loadtest.benchmarks.interfaces.texts import code, identifier, prose
from loadtest.real_engines.releases.recordings import Json

TOOLS = 64
# So often a step is an answer and a new task, instead of a tool call and its result.
TASK_SHARE = 0.1


def draw_tools(random: Random) -> list[Json]:
    def function(number: int) -> Json:
        name = f"{identifier(random)}_{number}"
        description = prose(random, random.randint(20, 120))
        return {"name": name, "description": description, "parameters": object_schema(random, may_nest=True)}

    return [{"type": "function", "function": function(number)} for number in range(TOOLS)]


def object_schema(random: Random, may_nest: bool) -> Json:
    properties = {identifier(random): property_schema(random, may_nest) for _ in range(random.randint(2, 6))}
    return {"type": "object", "properties": properties, "required": list(properties)[:2]}


def property_schema(random: Random, may_nest: bool) -> Json:
    schemas: list[Json] = [{"type": kind} for kind in ("string", "string", "string", "integer", "boolean")]
    schemas.append({"type": "string", "enum": [identifier(random) for _ in range(4)]})
    schemas.append({"type": "array", "items": {"type": "string"}})
    if may_nest:
        schemas.append({"type": "array", "items": object_schema(random, may_nest=False)})
    return random.choice(schemas) | {"description": prose(random, random.randint(8, 25))}


def draw_step(random: Random, tools: list[Json]) -> list[Json]:
    """Two messages."""
    if random.random() < TASK_SHARE:
        return [{"role": "assistant", "content": prose(random, 100)}, {"role": "user", "content": prose(random, 50)}]
    return draw_tool_call(random, tools)


def draw_tool_call(random: Random, tools: list[Json]) -> list[Json]:
    """The call and its result."""
    function = random.choice(tools)["function"]
    arguments = json.dumps(draw_value(random, function["parameters"]))
    call_id = f"call_{random.getrandbits(64):016x}"
    call = {"id": call_id, "type": "function", "function": {"name": function["name"], "arguments": arguments}}

    result = random.choice([code, code, prose])(random, random.randint(20, 200))
    return [
        {"role": "assistant", "content": prose(random, random.randint(5, 30)), "tool_calls": [call]},
        {"role": "tool", "tool_call_id": call_id, "content": result},
    ]


def draw_value(random: Random, schema: Json) -> object:
    match schema["type"]:
        case "object":
            return {name: draw_value(random, schema["properties"][name]) for name in schema["required"]}
        case "array":
            return [draw_value(random, schema["items"]) for _ in range(2)]
        case "integer":
            return random.randrange(1000)
        case "boolean":
            return random.random() < 0.5
    return random.choice(schema["enum"]) if "enum" in schema else f"src/{identifier(random)}.py"
