"""Engines whose ranks are on two nodes."""
