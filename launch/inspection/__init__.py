"""Looks into a job's data (`gosgd preview`) and into a trained model's layers (`gosgd analyze`)."""
