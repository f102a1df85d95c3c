"""Strategies whose replicas diverge between exchanges: local SGD, DiLoCo, gossip and push-sum."""
