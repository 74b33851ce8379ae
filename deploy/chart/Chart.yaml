apiVersion: v2
name: kvatlas
description: A replicated KV-cache index for vLLM and SGLang, with a KV-cache-aware router on top
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.28.0-0"
