"""How far the consensus moves per step of the job, with the timing of different devices and links."""
