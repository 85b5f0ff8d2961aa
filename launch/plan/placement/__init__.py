"""Decisions about which hosts run a job, and the measurements that they need."""
