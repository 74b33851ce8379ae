"""Suites that need no real engine."""
