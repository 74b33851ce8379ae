"""The chart's alerts, in a real Prometheus."""
