"""`gosgd consensus`: measures the consensus error of methods in simulation and on real worker processes."""
