"""Management commands under the simulator: each one is interrupted after each of its durable steps.

``sweep`` lists the cells, and ``cell`` runs one. ``world`` has the sites, ``state_disk`` their crash model, ``writer``
the host, and ``observation`` the state that must be either that before the command or that after it.
"""
