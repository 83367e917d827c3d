"""Jobs on several hosts, each with a supervisor. The supervisors find each other through torch's store."""
