"""The services that a worker gives to a training loop: steps, metrics, evaluations, checkpoints and shutdown.

They know the loop only as a `TrainingState` and an `Evaluator`, and nothing of data sets, architectures or tasks.
"""
