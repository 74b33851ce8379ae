"""The long run of a replicated deployment."""
