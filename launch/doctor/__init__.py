"""`gosgd doctor`: checks the installation and the machine for problems."""
