"""Launch modes and rendezvous: single-host jobs, joining a running job, elastic multi-host jobs, and torchrun."""
