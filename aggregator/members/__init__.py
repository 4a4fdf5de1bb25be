"""Fleet membership: joining, certificates, groups and agent rollouts."""
