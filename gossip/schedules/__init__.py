"""Schedules of communication matrices for the method `matrix`: graphs, files and functions of users."""
