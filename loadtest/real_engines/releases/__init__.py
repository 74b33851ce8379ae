"""Checks of an engine's new release."""
