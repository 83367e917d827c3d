"""The commands that compare methods: `sweep`, `compare`, `consensus`, `explain` and `report`."""
