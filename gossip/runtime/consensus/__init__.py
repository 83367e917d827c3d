"""The consensus model during training: published weights, their mean, and the consensus error."""
