"""Analyzes a trained model's activations: covariance, bimodality, binarization and mutual information."""
