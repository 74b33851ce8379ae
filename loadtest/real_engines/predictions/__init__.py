"""Predictions and the manual's recipes, against running engines."""
