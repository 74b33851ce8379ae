"""Suites that run vLLM or SGLang on CPUs."""
