"""The CPU time and latency of every interface."""
