# A gateway in front of two engines on the same machine (docs/get-started/quickstart.md):
#
#   kvatlas gateway --config one-machine.yaml

gateway:
  # Clients connect here. Write 127.0.0.1:8080 to serve only this machine.
  http: ":8080"

epp:
  # The engines. KVAtlas asks each engine where it publishes its KV events.
  endpoints: [127.0.0.1:8000, 127.0.0.1:8001]

# Name the tokenizer if the model is not in this machine's Hugging Face cache.
# models:
#   - {name: Qwen/Qwen3-32B, source: /models/Qwen3-32B}

store:
  # Keep the cache index on disk, so that it survives a restart.
  data: ./kvatlas-data
