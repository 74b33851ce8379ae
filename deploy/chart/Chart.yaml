apiVersion: v2
name: kvatlas
description: A KV-cache-aware router for LLM inference engines such as vLLM and SGLang
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.28.0-0"
