"""The manual's clients, under faults."""
