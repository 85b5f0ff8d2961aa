"""Estimates of a job's duration and traffic, made without training."""
