"""The attributes that gosgd replaces in other libraries. Each is replaced once, and reports to the `Strategy`."""
