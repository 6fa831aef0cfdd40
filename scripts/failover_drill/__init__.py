"""The failover demo: two arrays, two shims, two cluster nodes and a broker go through Figures 7-13 of the patent.

``scripts/demo`` starts it. The main modules are:

    scenario.py       the sites, volumes and figures, and the expected outcome of each failure
    drill.py          the controller, with one method per figure
    site_loss.py      part 2: a stretched pair loses a site
    web_ui.py         the address that a browser opens with --watch
    sites.py          the processes of one site, and the controller's connections to them
    cluster_node.py   a simulated cluster node, which runs as its own process
    node_protocol.py  the messages between the controller and a node
    checks.py         pure functions that turn observations into passed or failed checks
    report.py         the printed timeline and the JSON transcript
"""
