"""Runtime support shared by all exchange methods: job setup, devices, startup, shutdown and recovery."""
