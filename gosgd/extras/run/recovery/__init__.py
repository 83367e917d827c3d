"""Restores the training state of a restarted or resumed script, and protects its logs and files during the replay."""
