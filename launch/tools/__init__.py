"""Commands that inspect or measure: chaos, consensus, doctor, report, status and analyze."""
