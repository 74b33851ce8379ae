"""The Helm chart, in a real cluster."""
