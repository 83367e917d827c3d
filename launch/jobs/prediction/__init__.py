"""The cost models of the exchange methods. cluster_prediction.py chooses among them."""
