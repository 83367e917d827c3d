"""Seconds until the consensus model reaches DDP's final held-out loss; see this benchmark's README.md."""
