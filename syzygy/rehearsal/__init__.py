"""``rehearse``: a deployment in a scratch database. Start at ``run.rehearse()``."""
