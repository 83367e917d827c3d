"""What a restarted or resumed script needs to arrive where the job is."""
