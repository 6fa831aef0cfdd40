"""The event history: a persistent, bounded record of state changes and operator commands at both sites."""
