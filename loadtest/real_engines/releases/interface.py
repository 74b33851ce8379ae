"""Compares the metrics that KVAtlas reads, and the defaults that it or the manual relies on, with a reviewed release.

Both come from the release's source code, because its server needs a GPU. So a refactoring can show as a difference.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

from loadtest.harness.install import REPOSITORY
from loadtest.real_engines.releases.recordings import TESTDATA, Outcome
from loadtest.real_engines.releases.release import Release

METRIC_READERS = ["common/engine/src", "pool/monitor/src"]
# Prometheus's client appends these to the names of counters and histograms.
METRIC_SUFFIXES = ["", "_total", "_count", "_sum"]

# For each engine, patterns of files, and the variables and functions in those files whose values are compared.
LABELS = {
    "vllm": {
        "v1/metrics/loggers.py": "labelnames labelname_max_lora labelname_running_lora_adapters",
        # These fields are labels of vllm:cache_config_info.
        "config/cache.py": "block_size num_gpu_blocks kv_cache_size_tokens",
    },
    "sglang": {"srt/observability/metrics_collector.py": "dp_rank priority"},
}
DEFAULTS = {
    "vllm": {
        "config/cache.py": """DEFAULT_BLOCK_SIZE enable_prefix_caching prefix_caching_hash_algo prefix_match_unit
            prefix_cache_retention_interval num_gpu_blocks_override""",
        "config/kv_events.py": "enable_kv_cache_events publisher endpoint replay_endpoint buffer_steps hwm topic",
        "config/scheduler.py": "policy long_prefill_token_threshold cache_aware_admission_window stream_interval",
        "engine/arg_utils.py": "disable_log_stats shutdown_timeout",
        "entrypoints/**/cli_args.py": "enable_prompt_tokens_details enable_scale_out chat_template_content_format",
        "entrypoints/cli/serve.py": "api_server_count",
        "envs.py": """VLLM_ENGINE_READY_TIMEOUT_S VLLM_HTTP_TIMEOUT_KEEP_ALIVE VLLM_KV_EVENTS_USE_INT_BLOCK_HASHES
            VLLM_NIXL_SIDE_CHANNEL_PORT VLLM_P2P_SIDE_CHANNEL_PORT VLLM_SERVER_DEV_MODE VLLM_USE_RUST_FRONTEND""",
    },
    "sglang": {
        "srt/arg_groups/*.py": "_page_size_default",
        "srt/arg_groups/fields/*.py": """disable_radix_cache radix_eviction_policy schedule_policy enable_metrics
            enable_cache_report kv_events_config hicache_write_policy disaggregation_bootstrap_port stream_interval
            tokenizer_worker_num page_size""",
        "srt/disaggregation/kv_events.py": """publisher replay_endpoint buffer_steps hwm topic SNAPSHOT_REQUEST
            SNAPSHOT_FORMAT DEFAULT_SNAPSHOT_MAX_BLOCKS DEFAULT_SNAPSHOT_MIN_INTERVAL""",
        "srt/environ.py": "SGLANG_RUST_SERVER SGLANG_TIMEOUT_KEEP_ALIVE SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES",
    },
}
NAMES = ["metrics", "defaults"]


def compare(release: Release, name: str) -> Outcome:
    engine = release.engine
    source = release.packages / engine
    if name == "metrics":
        found = {*metric_definitions(source, engine), *assignments(source, LABELS[engine])}
    else:
        found = set(assignments(source, DEFAULTS[engine]))

    recording = release.folder / f"interface/{name}.txt"
    recording.parent.mkdir(exist_ok=True)
    recording.write_text("".join(f"{line}\n" for line in sorted(found)))

    golden = TESTDATA / engine / "interface" / recording.name
    reviewed = set(golden.read_text().splitlines())
    differences = [f"{'+' if line in found else '-'} {line}" for line in sorted(found ^ reviewed)]

    summary = f"{len(found & reviewed)} of {len(reviewed)} lines unchanged"
    if differences:
        summary += f". Adapt KVAtlas and the manual, then copy {recording} to {golden}"
    return Outcome(summary, differences)


def metric_definitions(source: Path, engine: str) -> Iterator[str]:
    """Each metric that KVAtlas reads, with its type, help text and labels if the same call names them."""
    prefix = f"{engine}:"
    read = names_in_readers(prefix)

    def is_read(value: object) -> bool:
        if not isinstance(value, str) or not value.startswith(prefix):
            return False
        return any(value.removeprefix(prefix) + suffix in read for suffix in METRIC_SUFFIXES)

    texts = (file.read_text() for file in source.rglob("*.py"))
    for node in (node for text in texts if f'"{prefix}' in text for node in without_helpers(ast.parse(text))):
        match node:
            case ast.Call(keywords=[ast.keyword("name", ast.Constant(name)), *others]) if is_read(name):
                details = ", ".join(ast.unparse(other) for other in others if other.arg != "buckets")
                yield f"{name!s} = {ast.unparse(node.func)}({details})"
            case ast.Call(args=[ast.Constant(name), *_]) if is_read(name):
                yield ast.unparse(node)
            case ast.Assign(value=ast.Constant(name)) if is_read(name):
                yield str(name)


def without_helpers(module: ast.Module) -> Iterator[ast.AST]:
    """All nodes. A call of a function that only returns another call, such as `recent_gauge`, becomes that call."""
    helpers: dict[str, tuple[list[str], ast.Call]] = {}
    for node in ast.walk(module):
        match node:
            case ast.FunctionDef(name, parameters, [ast.Return(ast.Call() as inner)]):
                helpers[name] = [parameter.arg for parameter in parameters.args], inner

    for node in ast.walk(module):
        match node:
            case ast.Call(ast.Name(name), arguments, keywords) if name in helpers:
                names, inner = helpers[name]
                values = dict(zip(names, arguments, strict=False)) | {str(one.arg): one.value for one in keywords}
                filled = [ast.keyword(one.arg, values.get(ast.unparse(one.value), one.value)) for one in inner.keywords]
                yield ast.Call(inner.func, [values.get(ast.unparse(one), one) for one in inner.args], filled)
            case _:
                yield node


def names_in_readers(prefix: str) -> set[str]:
    """The strings in KVAtlas's code that could name a metric, without the engine's prefix."""
    files = [file for folder in METRIC_READERS for file in (REPOSITORY / folder).rglob("*.rs") if file.stem != "tests"]
    code = "".join(file.read_text().partition("mod tests {")[0] for file in files)
    return set(re.findall(rf'"(?:{prefix})?(\w+)"', code))


def assignments(source: Path, variables: dict[str, str]) -> Iterator[str]:
    for pattern, names in variables.items():
        for node in (node for file in source.glob(pattern) for node in ast.walk(ast.parse(file.read_text()))):
            match node:
                case ast.Assign([target], value) | ast.AnnAssign(target, value=ast.expr() as value):
                    if variable_name(target) in names.split():
                        yield f"{ast.unparse(target)} = {ast.unparse(value)}"
                case ast.FunctionDef(name) if name in names.split():
                    returns = [ast.unparse(inner) for inner in ast.walk(node) if isinstance(inner, ast.Return)]
                    yield f"{name}: {'; '.join(returns)}"


def variable_name(target: ast.expr) -> str | None:
    """`size` for each of `size`, `config.size` and `config["size"]`."""
    match target:
        case ast.Name(name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(str(name))):
            return name
    return None
